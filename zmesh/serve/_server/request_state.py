"""Detects, by inspecting bytecode, whether `reconfigure` may have changed variables that request handlers use."""

import contextlib
import dis
import inspect
import logging
import sys
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import chain
from pathlib import PurePath
from types import CodeType, MemberDescriptorType, ModuleType
from typing import Any

_IMMUTABLE = (int, float, str, bytes, type(None), type, ModuleType, PurePath, logging.Logger, property)
_LIFECYCLE_METHODS = ("__init__", "__del__", "reconfigure", "check_health")
_REFLECTION = frozenset(("getattr", "vars", "__dict__", "attrgetter"))


@dataclass
class _Usage:
    """The attributes and globals that some methods mention, directly or through the functions that they call."""

    names: set[str] = field(default_factory=set)
    read: set[str] = field(default_factory=set)
    assigned: set[str] = field(default_factory=set)
    globals: dict[str, dict[str, Any]] = field(default_factory=dict)  # {name: the namespace that it is in}
    is_complete: bool = True  # False if they may use other attributes too, for example through `getattr`


class RequestState:
    """The attributes and globals that the request handlers of a deployment's object may read."""

    def __init__(self, target: object) -> None:
        self._target = target
        members = {name: value for cls in type(target).__mro__[-2::-1] for name, value in vars(cls).items()}
        handlers = [
            name
            for name, value in members.items()
            if name not in _LIFECYCLE_METHODS and (callable(value) or not name.startswith("__"))
        ]
        reconfiguring = self._reconfiguring = _usage(members, ["reconfigure"])
        # Any method may be a route or be called through a handle. Only private helpers of `reconfigure` are left out.
        self._usage = _usage(members, [name for name in handlers if name[0] != "_" or name not in reconfiguring.names])
        if any(map(inspect.isroutine, getattr(target, "__dict__", {}).values())):  # such as a closure over the object
            self._usage.is_complete = False
        names = (reconfiguring.assigned & self._usage.names) - self._usage.assigned
        self._assigned = {name: _identity(self._value(name)) for name in sorted(names)}

    def _value(self, name: str) -> object:
        value = inspect.getattr_static(self._target, name, self._usage.globals.get(name, {}).get(name))
        return getattr(self._target, name, None) if isinstance(value, MemberDescriptorType) else value

    def reassigned(self) -> str:
        """Return the name of a changed variable that only `reconfigure` assigns, or "". This runs for each request."""
        return next((name for name, value in self._assigned.items() if _identity(self._value(name)) != value), "")

    def _used_by_requests(self) -> list[str]:
        others = () if self._usage.is_complete else getattr(self._target, "__dict__", ())
        return sorted({*self._usage.names, *others})

    def exposed(self) -> str:
        """Return the name of a mutable object that both requests and `reconfigure` use, or "".

        A change in place cannot be detected in time, because it may be made by native code or in another thread.
        """
        usage = self._reconfiguring
        names = [name for name in self._used_by_requests() if name in usage.read or not usage.is_complete]
        return next((name for name in names if not _is_immutable(self._value(name))), "")

    def snapshot(self) -> dict[str, object]:
        """Return the identity of the value of each variable that requests use."""
        return {name: _identity(value) for name in self._used_by_requests() if (value := self._value(name)) is not None}

    def changed_since(self, before: dict[str, object]) -> str:
        """Return the name of a variable that was assigned since a snapshot, or ""."""
        now = self.snapshot()
        return next((name for name in before | now if before.get(name) != now.get(name)), "")


def _usage(members: dict[str, Any], methods: Iterable[str]) -> _Usage:
    usage, seen = _Usage(), set[int]()
    pending = [members.get(name) for name in methods]
    while pending:
        value = pending.pop()
        if id(value) in seen:
            continue
        seen.add(id(value))
        pending += [inspect.getattr_static(value, name, None) for name in ("__wrapped__", "func")]
        if isinstance(value, property | staticmethod | classmethod):
            pending.append(value.fget if isinstance(value, property) else value.__func__)
        if not inspect.isfunction(value) or _is_library_module(value.__module__, "zmesh"):
            continue
        for cell in value.__closure__ or ():  # a decorator holds the wrapped function in its closure
            with contextlib.suppress(ValueError):
                pending.append(cell.cell_contents)
        for instruction in _instructions(value.__code__):
            if instruction.opcode not in dis.hasname:
                continue
            name = instruction.argval
            usage.names.add(name)
            usage.is_complete &= name not in _REFLECTION and name != "super"
            (usage.assigned if instruction.opname.startswith(("STORE", "DELETE")) else usage.read).add(name)
            if "GLOBAL" not in instruction.opname:
                pending.append(members.get(name))
            elif "-packages" not in value.__code__.co_filename:
                usage.globals[name] = value.__globals__
                pending.append(value.__globals__.get(name))
    return usage


def _instructions(code: CodeType) -> Iterable[dis.Instruction]:
    nested = [_instructions(constant) for constant in code.co_consts if isinstance(constant, CodeType)]
    return chain(dis.get_instructions(code), *nested)


def _is_library_module(module: str | None, package: str) -> bool:
    """Return whether a module belongs to a package or to the standard library."""
    top = (module or "").partition(".")[0]
    return top == package or top in sys.stdlib_module_names


def _is_immutable(value: object) -> bool:
    """Return whether a value cannot change, or is code or a handle."""
    if isinstance(value, tuple | frozenset):
        return all(map(_is_immutable, value))
    is_code = inspect.isroutine(value) and not inspect.ismethod(value)
    return is_code or isinstance(value, _IMMUTABLE) or type(value).__module__.startswith("zmesh.")


def _identity(value: object) -> tuple[object, object]:
    """Identify a value without keeping it alive: `reconfigure` may free one model to make room for the next."""
    kind = type(value)
    return kind, value if kind in (int, float, str) else id(value)
