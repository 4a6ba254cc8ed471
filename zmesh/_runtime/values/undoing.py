"""Saves the contents of containers, so that changes to them can be undone in place."""

import contextlib
import functools
import operator
import random
import sys
import types
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

from zmesh._base.user_modules import is_user_module
from zmesh._runtime.values.snapshots import is_constant


class SavedContents:
    """Shallow copies of collections, closure cells, arrays and random generators. Other changes cannot be undone.

    Args:
        containers: These are saved alone.
        values: These are saved with all that they contain, including the attributes of instances of the program's
            classes. The objects of a library may lead to state that other threads use.
        names: Pairs of a class or a module's namespace, and a name. Its other variables may change meanwhile.
    """

    def __init__(self, containers: Iterable[Any], values: Iterable[Any], names: Iterable[tuple[Any, str]]) -> None:
        self._saved: dict[int, tuple[Any, list[Any]]] = {}  # by id
        pending = [*values]
        while pending:
            if not is_constant(value := pending.pop()) and id(value) not in self._saved:
                self._saved[id(value)] = value, (contents := _contents_of(value))
                pending += contents
                pending += [vars(value)] if _is_users_instance(value) else []
        self._saved |= {id(container): (container, _contents_of(container)) for container in containers}
        self._setters = [*filter(None, (_state_setter(value) for value, _ in self._saved.values()))]
        self._setters += [_name_setter(namespace, name) for namespace, name in names]

    def restore(self) -> None:
        """Give each container the contents that it had."""
        for set_state in self._setters:
            set_state()
        for container, contents in self._saved.values():
            current = _contents_of(container)
            if len(current) != len(contents) or any(map(operator.is_not, current, contents)):
                _replace_contents(container, contents)


def _name_setter(namespace: Any, name: str) -> Callable[[], object]:
    if isinstance(namespace, type):
        value = vars(namespace).get(name)
        return lambda: vars(namespace).get(name) is value or type.__setattr__(namespace, name, value)
    if name in namespace:
        return functools.partial(operator.setitem, namespace, name, namespace[name])
    return functools.partial(namespace.pop, name, None)


def _state_setter(value: Any) -> Callable[[], object] | None:
    """Return a function that gives an array or a random generator its present state again."""
    if type(value) is random.Random:
        return functools.partial(value.setstate, value.getstate())
    if type(value) is bytearray:
        return functools.partial(operator.setitem, value, slice(None), bytes(value))
    if type(value).__module__.partition(".")[0] != "numpy":
        return None
    if type(value) is sys.modules["numpy"].ndarray and value.flags.writeable:
        return functools.partial(operator.setitem, value, ..., value.copy())
    if type(value).__name__ == "RandomState":
        return functools.partial(value.set_state, value.get_state(legacy=False))
    if type(value).__name__ == "Generator":
        return functools.partial(setattr, value.bit_generator, "state", value.bit_generator.state)
    return None


def _is_users_instance(value: Any) -> bool:
    cls = type(value)
    return cls is types.SimpleNamespace or (bool(cls.__dictoffset__) and is_user_module(cls.__module__))


def _contents_of(value: Any) -> list[Any]:
    if isinstance(value, dict):
        return [*value, *value.values()]
    if isinstance(value, types.CellType):
        with contextlib.suppress(ValueError):  # not assigned yet
            return [value.cell_contents]
    return [*value] if isinstance(value, list | tuple | set | deque) else []


def _replace_contents(container: Any, contents: list[Any]) -> None:
    if isinstance(container, dict):  # another thread may read it, so it is never emptied
        items = dict(zip(contents, contents[len(contents) // 2 :], strict=False))
        for key in container.keys() - items.keys():
            del container[key]
        for key, value in items.items():
            container[key] = value
    elif isinstance(container, types.CellType):
        for value in contents:
            container.cell_contents = value
    else:
        container.clear()
        (container.update if isinstance(container, set) else container.extend)(contents)
