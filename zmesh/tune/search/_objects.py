"""Compares the objects in the grids and choices of a search space, such as paths and models, with an earlier run's."""

import os
from collections.abc import Iterator
from numbers import Number
from typing import Any

from zmesh._base.fingerprints import Fingerprinter, qualified_name
from zmesh._runs.metrics import PLAIN
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh.actor import ActorHandle
from zmesh.tune.search._variants import is_grid, parts
from zmesh.tune.search.sample import Categorical, Domain

Description = tuple[str, str]  # (name, fingerprint). The fingerprint is "" if it would not cover the whole object.


def describe_objects(space: Any) -> dict[str, list[Description]]:
    """Return a description of each object, in order, for each parameter that has any."""
    described = {"/".join(map(str, path)): [*map(_describe, _objects(part))] for path, part in parts(space)}
    return {name: objects for name, objects in described.items() if objects}


def _objects(tree: Any) -> Iterator[Any]:
    if isinstance(tree, Categorical) or is_grid(tree):
        yield from _objects(list(tree["grid_search"] if is_grid(tree) else tree.categories))
    elif isinstance(tree, dict | list | tuple):
        for value in tree.values() if isinstance(tree, dict) else tree:
            yield from _objects(value)
    elif type(tree) not in PLAIN and not isinstance(tree, Domain | Number):
        yield tree


def _describe(value: Any) -> Description:
    fingerprinter = Fingerprinter((ObjectRef, ActorHandle))
    fingerprint = fingerprinter(value)
    has_refs = any(isinstance(part, ObjectRef | ActorHandle) for part in fingerprinter.visited.values())
    name = os.path.basename(value) if isinstance(value, os.PathLike) else qualified_name(value).rpartition(".")[2]
    return str(name), fingerprint if fingerprinter.is_complete and not has_refs else ""


def have_changed(before: list[Description], now: list[Description]) -> bool | None:
    """Return whether a parameter's objects were edited or reordered, or None if that is uncertain.

    A different fingerprint alone proves nothing: a network has other initial weights in each run, and a path may lie in
    another scratch directory. It does if it has moved, or if another object of that name has kept its own.
    """
    if [name for name, _ in before] != [name for name, _ in now]:
        return True
    pairs = [(old, new) for old, new in zip(before, now, strict=True) if old[1] and new[1]]
    stable_names = {new[0] for old, new in pairs if old == new}
    earlier = set(before)
    changed = [new for old, new in pairs if old != new]
    if any(new in earlier or new[0] in stable_names for new in changed):
        return True
    return None if changed or len(pairs) < len(now) else False
