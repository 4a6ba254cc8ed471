"""A short run of the chaos test: four hosts keep their guarantees under random faults."""

import pytest

from perf.stress.chaos import chaos
from tests.hosts.namespaces import why_not

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_not()), reason=why_not() or "namespaces are permitted")]


def test_random_faults_never_cause_wrong_results_or_leaks() -> None:
    outcome = chaos(40.0, seed=1)
    assert outcome["failed"] == []
    assert outcome["done"]["checked tasks"] > 0
