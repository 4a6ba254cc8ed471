"""What a class update needs for workers of 0.3.0, which replace whole classes instead of single variables."""

import itertools
from collections.abc import Mapping, Sequence
from typing import Any

from zmesh._core.objects.variables import Version
from zmesh._runtime.values.change_detection import CapturedGlobals
from zmesh._runtime.values.state import PROCESS
from zmesh._wire.versions import CLASS_UPDATES, MERGED_CLASS_UPDATES, supports

PROBLEM = "this host runs zmesh 0.3.0. Upgrade it"


def replaces_classes(node: Mapping[str, Any]) -> bool:
    """Return whether a member has such workers."""
    version = node.get("version", "")
    return supports(version, CLASS_UPDATES) and not supports(version, MERGED_CLASS_UPDATES)


def changed_variables(members: Sequence[type[Any]], captured: CapturedGlobals) -> list[tuple[Any, str]]:
    """Return (scope, name) pairs. Such a worker caches a reusable update, and warns if it replaces other variables."""
    scopes = ["__main__", *{cls.__module__ for cls in members}, *map(PROCESS.by_value_classes.get, captured.classes)]
    names = [name for _, name, variable in captured.variables if type(name) is str and variable.version != Version()]
    return list(itertools.product(scopes, names))
