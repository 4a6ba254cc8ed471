"""The table of what each release can do."""

import pytest

import zmesh
from zmesh._wire import versions

CAPABILITIES = {name: value for name, value in vars(versions).items() if name.isupper() and type(value) is tuple}


@pytest.mark.parametrize(
    ("version", "expected"),
    [("0.1.0.dev0", False), ("0.3.9", False), ("0.4.0", True), ("0.10.0", True), ("1.0.0", True), ("", True)],
)
def test_a_release_has_the_capabilities_of_those_before_it(version, expected):
    assert versions.supports(version, versions.SMALL_CHUNKS) is expected


def test_this_release_has_every_capability():
    assert [name for name, value in CAPABILITIES.items() if not versions.supports(zmesh.__version__, value)] == []


@pytest.mark.parametrize(("protocol", "expected"), [(None, [False, False]), (2, [True, False]), (3, [True, True])])
def test_the_capabilities_of_a_rank_follow_from_its_protocol(protocol, expected):
    wanted = versions.RANK_PORT_TESTS, versions.RANK_TRIALS
    assert [versions.supports(versions.of_rank(protocol), capability) for capability in wanted] == expected
