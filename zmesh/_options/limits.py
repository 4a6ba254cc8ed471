"""Validation of the amounts, counts, timeouts and strings in options. The limits ensure that they fit in a message."""

import os
import re
from typing import Any

from zmesh._base.validation import INT32_MAX, check_integer
from zmesh.exceptions import ConfigError

AMOUNT_MAX = 10**14  # of a resource: 100 TB; times 10,000 it still fits into 63 bits
STREAMING = -1  # the value of `num_returns` for a generator
SHARE_VARIABLE = "ZMESH_SHARE"
PER_HOST_VARIABLE = "ZMESH_PER_HOST"  # names the directories that are each host's own, and so are not fenced
MEMO_VARIABLE = "ZMESH_MEMO"  # holds the folder for memo=True; tasks inherit it from their program
JOB_CONFIG_VARIABLE = "RAY_JOB_CONFIG_JSON_ENV_VAR"  # in a job: JSON with "runtime_env" and "metadata"
JOB_NAMESPACES_VARIABLE = "ZMESH_JOB_NAMESPACES"  # in a job: the kinds of namespaces that it has of its own
JOB_FENCE_VARIABLE = "ZMESH_JOB_FENCE"  # in a job: the file with the rules of its guard
DEFAULT_NAMESPACE = "default"  # for the detached actors of all programs without `namespace=`
OWN_NAMESPACE_PREFIX = "program-"  # with random digits, the namespace of such a program's other actors
HEAD_RESOURCE = "node:__internal_head__"
TRUSTED_LABEL = "trusted-network"  # of a node on which frameworks may listen without authentication
HEAD_LABEL = "ray-head"  # of the node that `ray start --head` has started


def is_amount(value: Any) -> bool:
    """Return whether the value is a valid amount of a resource."""
    return isinstance(value, int | float) and not isinstance(value, bool) and 0 <= value <= AMOUNT_MAX


def check_retries(name: str, value: Any, unit: str = "retries") -> None:
    """Raise ConfigError unless the value is a number of retries, or -1 for no limit."""
    check_integer(name, value, 0, INT32_MAX, special={-1: f"unlimited {unit}"})


def is_text(value: Any) -> bool:
    """Return whether the value is a string that UTF-8 can encode. File names with surrogates are not."""
    if not isinstance(value, str):
        return False
    try:
        value.encode()
    except UnicodeEncodeError:
        return False
    return True


def check_seconds(timeout: Any) -> None:
    """Raise ConfigError unless the timeout is None or a non-negative number."""
    if timeout is not None and not (isinstance(timeout, int | float) and timeout >= 0):
        raise ConfigError(f"timeout must be a non-negative number of seconds, or None; got {timeout!r}")


def memo_folder(given: Any) -> Any:
    """Validate the `memo` option, and return it with a path converted to a string.

    Raises:
        ConfigError: It is not a path, a URL, a bool or None.
    """
    path = os.fspath(given) if isinstance(given, os.PathLike) else given
    if not (path is None or isinstance(path, bool) or (is_text(path) and path)):
        raise ConfigError(
            f"memo must be a folder, a URL, or True for the folder passed to zmesh.init(memo=...); got {given!r}"
        )
    return path or None


def is_address_resource(name: str) -> bool:
    """Return whether a resource name selects a node: it has the form "node:<IP address>", or is HEAD_RESOURCE."""
    kind, _, address = name.partition(":")
    return kind == "node" and ("." in address or ":" in address or name == HEAD_RESOURCE) and "@" not in address


def own_namespace() -> str:
    """Return a new namespace for a program that has not chosen one."""
    return f"{OWN_NAMESPACE_PREFIX}{os.urandom(8).hex()}"


def lasting_namespace(namespace: str) -> str:
    """Return the namespace in which a program with this one names what outlives it."""
    is_own = re.fullmatch(f"{OWN_NAMESPACE_PREFIX}[0-9a-f]{{16}}", namespace)
    return DEFAULT_NAMESPACE if is_own else namespace
