"""Matching of node labels and label selectors."""

import pytest

from zmesh._core.scheduling.labels import amount_of, label_text
from zmesh._core.scheduling.resources import Resources
from zmesh._core.shapes import in_group, outside_group
from zmesh._core.tasks.victim import Victim
from zmesh._wire.messages import UNIT

ZONE_A = {"CPU": UNIT, "label:zone": 1 << 40, "label:zone=a": 1 << 40}
NONE = {"CPU": UNIT}


@pytest.mark.parametrize(
    ("mark", "in_a", "without"),
    [
        ("label:zone=a", True, False),
        ("label:zone", True, False),
        ("labels:zone=a,b", True, False),
        ("labels:zone=b,c", False, False),
        ("labels:zone!=a", False, True),
        ("labels:zone!=b,c", True, True),
        ("labels:!zone", False, True),
    ],
)
def test_label_constraint_matches_only_nodes_with_suitable_labels(mark: str, in_a: bool, without: bool) -> None:
    assert bool(amount_of(mark, ZONE_A)) == in_a
    assert bool(amount_of(mark, NONE)) == without
    for total, fits in ((ZONE_A, in_a), (NONE, without)):
        resources = Resources(total)
        shape = {"CPU": UNIT, mark: 1}
        assert resources.fits(shape) == fits
        assert (resources.missing(shape) is None) == fits
        assert resources.count(shape, total) == fits


def test_label_with_an_at_sign_is_not_mistaken_for_a_bundle_resource() -> None:
    mark = "label:mail=me@host"
    assert not in_group(mark)
    assert outside_group({"CPU": UNIT, mark: 1}) == {"CPU": UNIT, mark: 1}
    assert Resources(NONE).missing({mark: 1}) is not None
    assert Victim.describe({"CPU": UNIT, mark: 1, "spread": 1}) == "CPU 1, label mail=me@host, spread"


def test_label_selector_is_not_allocated_as_a_resource() -> None:
    resources = Resources(ZONE_A)
    allocation = resources.allocate({"CPU": UNIT, "labels:zone!=b": 1})
    assert resources.available["CPU"] == 0
    resources.release(allocation)
    assert resources.available == ZONE_A
    resources.check()


def test_missing_label_has_a_readable_description() -> None:
    assert "label zone=b" in Resources(ZONE_A).missing({"label:zone=b": 1})
    assert label_text("labels:zone=a,b") == "label zone in (a,b)"
    assert label_text("labels:zone!=a,b") == "label zone not in (a,b)"
    assert label_text("labels:!zone") == "lack of a label zone"
    assert label_text("CPU") == ""
