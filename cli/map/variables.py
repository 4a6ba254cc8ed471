"""Decides which of the caller's environment variables jobs get on other hosts."""

import os
import re
from collections.abc import Sequence

from zmesh._options.variables import describes_host

_FUNCTION = b"BASH_FUNC_%b%%%%"  # the name under which `export -f` stores a function


def requested(values: Sequence[str]) -> frozenset[bytes]:
    """Return the variables that these values of --env name."""
    names = {os.fsencode(name) for value in values for name in value.split(",")}
    return frozenset(os.environb if b"_" in names else {*names, *(_FUNCTION % name for name in names)})


def portable() -> frozenset[bytes]:
    """Return the variables that are valid on any host that shares this one's files."""
    return frozenset(name for name in os.environb if not describes_host(os.fsdecode(name)))


def mentioned(command: str) -> frozenset[bytes]:
    """Return the portable variables and exported functions that a command names, also through such functions."""
    found, remaining, texts = set[bytes](), portable(), [os.fsencode(command)]
    for text in texts:
        functions = {_FUNCTION % word for word in re.findall(rb"[\w.:-]+", text)} & remaining - found
        found |= functions | {*re.findall(rb"\$\{?(\w+)", text)} & remaining
        texts += [os.environb[name] for name in functions]
    return frozenset(found)
