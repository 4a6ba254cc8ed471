"""Pickle reducers for type aliases, type variables and forward references.

Python evaluates the value of an alias, and the bound and default of a type parameter, on first use, so they may refer
to their owner. Only source code can create such objects. The receiver therefore runs a statement such as
`type Tree[T: __parts__[0]] = __parts__[1]`, and fills that list afterwards.

Like a class, each alias and variable has a tracking ID, so that a process has only one copy of it.
"""

import os
import sys
import types
from annotationlib import Format, ForwardRef, call_evaluate_function
from collections.abc import Callable
from typing import Any, ParamSpec, ParamSpecArgs, ParamSpecKwargs, TypeAliasType, TypeVar, TypeVarTuple

from cloudpickle.cloudpickle import (
    _get_or_create_tracker_id,
    _is_registered_pickle_by_value,
    _lookup_class_or_track,
    _should_pickle_by_reference,
    _typevar_reduce,
)

VARIABLES = TypeVar, ParamSpec, TypeVarTuple
_STARS = {TypeVar: "", TypeVarTuple: "*", ParamSpec: "**"}
_EVALUATORS = "evaluate_bound", "evaluate_constraints", "evaluate_default"
_OPTIONS = "bound", "covariant", "contravariant", "infer_variance"

# cloudpickle cannot track aliases, because they have no weak references.
_aliases: dict[str, TypeAliasType] = {}
_identities: dict[TypeAliasType, str] = {}


def reducers() -> dict[type[Any], Callable[[Any], Any]]:
    """Return the entries for a dispatch table."""
    return {
        **dict.fromkeys(VARIABLES, _reduce_variable),
        ParamSpecArgs: lambda args: (getattr, (args.__origin__, "args")),
        ParamSpecKwargs: lambda kwargs: (getattr, (kwargs.__origin__, "kwargs")),
        TypeAliasType: _reduce_alias,
        ForwardRef: _reduce_reference,
    }


def is_global(hint: Any) -> bool:
    """Return whether an alias or variable is found in its module under its own name."""
    return getattr(sys.modules.get(hint.__module__), hint.__name__, None) is hint


def _is_importable(hint: Any) -> bool:
    module = hint.__module__
    return module != "__main__" and is_global(hint) and not _is_registered_pickle_by_value(sys.modules[module])


def part_of(hint: Any, name: str) -> Any:
    """Return the value, bound, constraints or default, with forward references for names that do not exist."""
    try:
        return getattr(hint, f"__{name}__", None)
    except Exception:
        return call_evaluate_function(getattr(hint, f"evaluate_{name}"), Format.FORWARDREF)


def text_of(reference: Any) -> str:
    """Return the source of a forward reference, without the placeholders for the parts that could be evaluated."""
    return str(getattr(reference, "__resolved_str__", reference.__forward_arg__))


def _reduce_reference(reference: Any) -> Any:
    """Leave out the scopes that a reference was made in, which hold all globals and the whole body of a class."""
    if reference.__globals__ is None and reference.__cell__ is None:
        return reference.__reduce_ex__(5)
    module = reference.__forward_module__ or (reference.__globals__ or {}).get("__name__")
    return make_reference, (text_of(reference), module, reference.__forward_is_class__)


def _reduce_variable(variable: Any) -> Any:
    if type(variable) is TypeVar and not variable.has_default() and not _may_lead_back(variable):
        return _typevar_reduce(variable)
    if _is_importable(variable):
        return variable.__name__
    identity = _get_or_create_tracker_id(variable)
    if _is_lazy(variable):
        parts: list[Any] = []
        return _with_parts(make_parameter, (identity, _declaration(variable, parts)), parts)
    options = {name: value for name in _OPTIONS if (value := getattr(variable, f"__{name}__", None))}
    options["default"] = variable.__default__
    arguments = variable.__name__, *getattr(variable, "__constraints__", ())
    return make_variable, (identity, type(variable), arguments, options)


def _is_lazy(variable: Any) -> bool:
    return any(isinstance(getattr(variable, name, None), types.FunctionType) for name in _EVALUATORS)


def _may_lead_back(variable: Any) -> bool:
    """Return whether the bound or the constraints may contain the variable, or a name that does not exist."""
    if not _is_lazy(variable):
        return False
    limits = part_of(variable, "constraints") or [part_of(variable, "bound")]
    return not all(isinstance(limit, type) and _should_pickle_by_reference(limit) for limit in limits)


def _reduce_alias(alias: TypeAliasType) -> Any:
    if _is_importable(alias):
        return alias.__name__
    identity = _identities.setdefault(alias, os.urandom(16).hex())
    _aliases[identity] = alias
    parts: list[Any] = []
    declared = ", ".join(_declaration(variable, parts) for variable in alias.__type_params__)
    source = f"type {alias.__name__}{declared and f'[{declared}]'} = {_add(part_of(alias, 'value'), parts)}"
    variables = [_get_or_create_tracker_id(variable) for variable in alias.__type_params__]
    return _with_parts(make_alias, (identity, source, alias.__module__, variables), parts)


def _declaration(variable: Any, parts: list[Any]) -> str:
    """Return the source of a type parameter, and append its bound, constraints and default to `parts`."""
    source: str = _STARS[type(variable)] + variable.__name__
    if type(variable) is TypeVar:
        if constraints := part_of(variable, "constraints"):
            source += f": ({', '.join(_add(constraint, parts) for constraint in constraints)})"
        elif (bound := part_of(variable, "bound")) is not None:
            source += f": {_add(bound, parts)}"
    return f"{source} = {_add(part_of(variable, 'default'), parts)}" if variable.has_default() else source


def _add(part: Any, parts: list[Any]) -> str:
    parts.append(part)
    return f"__parts__[{len(parts) - 1}]"


def _with_parts(make: Any, arguments: tuple[Any, ...], parts: list[Any]) -> Any:
    empty: list[Any] = []
    return make, (*arguments, empty), (empty, parts), None, None, fill


# Pickles name the functions below.


def make_reference(text: str, module: str | None, is_class: bool) -> ForwardRef:
    """Create a forward reference that is evaluated in a module."""
    return ForwardRef(text, module=module, is_class=is_class)


def make_variable(identity: str, kind: Any, arguments: tuple[Any, ...], options: dict[str, Any]) -> Any:
    """Return the type variable with this tracking ID, creating it if necessary."""
    return _lookup_class_or_track(identity, kind(*arguments, **options))


def make_parameter(identity: str, declaration: str, parts: list[Any]) -> Any:
    """Like `make_variable`, for one whose bound or default is evaluated on first use."""
    [variable] = _run(f"type Owner[{declaration}] = None", None, parts).__type_params__
    return _lookup_class_or_track(identity, variable)


def make_alias(identity: str, source: str, module: str | None, variables: list[str], parts: list[Any]) -> TypeAliasType:
    """Return the alias with this tracking ID, creating it if necessary. `variables` are the IDs of its parameters."""
    if identity not in _aliases:
        alias = _aliases.setdefault(identity, _run(source, module, parts))
        _identities[alias] = identity
        for tracked, variable in zip(variables, alias.__type_params__, strict=True):
            _lookup_class_or_track(tracked, variable)
    return _aliases[identity]


def _run(statement: str, module: str | None, parts: list[Any]) -> TypeAliasType:
    defined: dict[str, TypeAliasType] = {}
    exec(statement, {"__name__": module, "__parts__": parts}, defined)
    return defined.popitem()[1]


def fill(_: Any, state: tuple[list[Any], list[Any]]) -> None:
    """Supply the parts of an alias or type parameter."""
    empty, parts = state
    empty[:] = parts
