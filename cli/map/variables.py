"""Parses --env, which names variables that jobs on other hosts get in addition to the portable ones."""

import os
from collections.abc import Sequence

_FUNCTION = b"BASH_FUNC_%b%%%%"  # the name under which `export -f` stores a function


def requested(values: Sequence[str]) -> frozenset[bytes]:
    """Return the variables that these values of --env name."""
    names = {os.fsencode(name) for value in values for name in value.split(",")}
    return frozenset(os.environb if b"_" in names else {*names, *(_FUNCTION % name for name in names)})
