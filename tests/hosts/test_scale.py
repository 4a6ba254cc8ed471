"""Sixteen real nodes, which have partial views: the counts of perf/scale.py. Its times are not asserted."""

import pytest

from perf.scale import ROWS, measure
from tests.hosts.namespaces import why_not

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_not()), reason=why_not() or "namespaces are permitted")]


def test_all_hosts_join_stay_alive_and_are_shared():
    found = dict(measure(16))
    assert found.keys() == ROWS.keys()
    assert (found["failed"], found["false_deaths"], found["reach"]) == (0, 0, 100)
    assert 25 <= found["share"] <= 75
