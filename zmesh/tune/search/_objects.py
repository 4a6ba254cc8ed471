"""Compares the objects in the grids and choices of a search space, such as paths and models, with an earlier run's."""

import functools
import inspect
import math
import os
import sys
from collections import deque
from collections.abc import Iterator
from numbers import Number
from typing import Any

from zmesh._base.fingerprints import Fingerprinter, qualified_name
from zmesh._runs.metrics import PLAIN, plain
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh.actor import ActorHandle
from zmesh.tune.search._variants import is_grid, parts
from zmesh.tune.search.sample import Categorical, Domain

Description = tuple[str, str]  # (name, fingerprint). The fingerprint is "" if it would not cover the whole object.
_PATH_PREFIX = "path:"  # distinguishes file names from the names of types and functions
_STATEFUL = {*sys.stdlib_module_names, "zmesh"} - {"argparse", "types"}
PARTS_MAX = 500  # of one object that are searched for settings
ITEMS_MAX = 8  # a longer list is taken for data
DIGITS_MAX = 6  # a number with more may be a time, an ID or a random weight


def describe_objects(space: Any) -> dict[str, list[Description]]:
    """Return a description of each object, in order, for each parameter that has any."""
    described = {"/".join(map(str, path)): [*map(_describe, _objects(part))] for path, part in parts(space)}
    return {name: objects for name, objects in described.items() if objects}


def describe_settings(space: Any) -> dict[str, dict[str, float]]:
    """Return {parameter: {place: number}} for the settings of its objects, such as a model's depth.

    Those are the short numbers, and any that a partial or a constructor takes as an argument. Of an object that stores
    all arguments under their names, no other attribute counts.
    """
    return {
        "/".join(map(str, path)): {
            place: number
            for index, value in enumerate(_objects(part))
            for place, number in _settings(str(index), value)
        }
        for path, part in parts(space)
    }


def _settings(name: str, root: Any) -> Iterator[tuple[str, float]]:
    todo = deque([(name, root, False)])
    for _ in range(PARTS_MAX):
        if not todo:
            return
        place, value, is_argument = todo.popleft()
        value = plain(value) if isinstance(value, Number) else value
        if type(value) in (bool, int, float):
            is_short = abs(value) < 10**DIGITS_MAX and float(f"{value:.{DIGITS_MAX}g}") == value
            if is_short or (is_argument and abs(value) < math.inf):
                yield place, value
        elif members := _members(value):
            if (names := _all_parameters(type(value))) and names <= members.keys():
                members = {key: members[key] for key in members if key in names}  # the constructor made up the others
            arguments = members if isinstance(value, functools.partial) else _parameters(type(value))
            todo += (
                (f"{place}.{key}", part, key in arguments) for key, part in members.items() if type(key) in (str, int)
            )


def _all_parameters(cls: type) -> set[str]:
    try:
        return set(inspect.signature(cls).parameters)
    except (TypeError, ValueError):
        return set()


def _parameters(cls: type) -> set[str]:
    """Return the parameters of a constructor, except those whose value it may make up, as with `seed=None`."""
    try:
        parameters = inspect.signature(cls).parameters.values()
    except (TypeError, ValueError):
        return set()
    return {each.name for each in parameters if each.default is each.empty or isinstance(each.default, Number)}


def _members(value: Any) -> dict[Any, Any]:
    if isinstance(value, dict):
        return value if len(value) <= PARTS_MAX else {}
    if isinstance(value, list | tuple):
        return dict(enumerate(value)) if len(value) <= ITEMS_MAX or hasattr(value, "_fields") else {}
    if isinstance(value, functools.partial):
        return {"args": value.args, **value.keywords}
    # Other objects of Python and zmesh, such as loggers, files and handles, hold the state of this process.
    package = str(type(value).__module__).partition(".")[0]
    if isinstance(value, type) or (package in _STATEFUL):
        return {}
    slots = (
        name for cls in type(value).__mro__ for name, member in vars(cls).items() if inspect.ismemberdescriptor(member)
    )
    return {name: getattr(value, name, None) for name in slots} | dict(getattr(value, "__dict__", {}))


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
    if isinstance(value, os.PathLike):
        name = _PATH_PREFIX + os.path.basename(os.fsdecode(value))
    else:
        name = qualified_name(value).rpartition(".")[2]
    return name, fingerprint if fingerprinter.is_complete and not has_refs else ""


def have_changed(before: list[Description], now: list[Description]) -> bool | None:
    """Return whether a parameter's objects were reordered or replaced by other types, or None if that is uncertain.

    A different fingerprint or file name alone does not prove a change: a neural network has new initial weights in each
    run, pickling makes a strided array contiguous, and a temporary path has a random name. It counts as a change only
    if the earlier run had the same fingerprint or file name at another position.
    """
    if len(before) != len(now):
        return True
    earlier, earlier_names = set(before), {name for name, _ in before}
    for (old_name, old_fingerprint), (name, fingerprint) in zip(before, now, strict=True):
        if name != old_name:
            are_paths = name.startswith(_PATH_PREFIX) and old_name.startswith(_PATH_PREFIX)
            if not are_paths or name in earlier_names:
                return True
        elif old_fingerprint and fingerprint not in ("", old_fingerprint) and (name, fingerprint) in earlier:
            return True
    return False if before == now and all(fingerprint for _, fingerprint in now) else None
