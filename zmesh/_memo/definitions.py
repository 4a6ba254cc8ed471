"""Finds the parts of the program's functions and classes that determine results. digests.py hashes them.

A part that releases have not always counted is present only where it matters, so that other stored keys stay valid.
"""

import dis
import functools
import itertools
import sys
import types
from collections.abc import Mapping
from typing import Any

from zmesh._base.functions import CO_VARKEYWORDS, code_objects, is_singledispatch
from zmesh._base.user_modules import is_user_module
from zmesh._runtime.values.code_names import lists_subclasses, resolve_lazy_imports
from zmesh._runtime.values.importability import is_bound

_EXCEPT_CLAUSES = [  # the operations with which `except Error`, `except*` and a bare `except` begin
    bytes(dis.opmap[name] for name in names)
    for names in (["CHECK_EXC_MATCH"], ["CHECK_EG_MATCH"], ["PUSH_EXC_INFO", "POP_TOP"])
]
_SET_BY_PYTHON = ("__doc__", "__firstlineno__", "__module__", "__qualname__")


def globals_of(function: types.FunctionType) -> dict[str, Any]:
    """Return {name: value} of the globals that a function reads, also those of other modules of the program."""
    names, attributes = _names(function.__code__)
    passed_on = functools.cache(lambda: _passed_on(function.__code__))
    found: dict[str, Any] = {}
    seen: list[types.ModuleType] = []
    if names & {"globals", "eval", "exec"} or {"modules", "__name__"} <= attributes:  # it may look up any of them
        is_imported = function.__globals__.get("__name__") != "__main__"
        names |= {name for name in function.__globals__ if is_imported and not name.startswith("__")}
    todo = [("", function.__globals__, names)]
    while todo:
        before, space, names = todo.pop()
        resolve_lazy_imports(space, names, function.__code__)
        for name in sorted(names & space.keys()):
            value = space[name]
            if not isinstance(value, types.ModuleType):
                found[before + name] = value
                if isinstance(value, types.FunctionType):
                    named = (one for one in attributes & vars(value).keys() if not one.startswith("__"))
                    found |= {f"{one} of {before}{name}": vars(value)[one] for one in named}
            elif is_user_module(value.__name__) and value not in seen:
                seen.append(value)
                is_whole = name in passed_on()  # as to `getattr`
                own = {one for one in vars(value) if is_whole and not one.startswith("__")}
                todo.append((f"{before}{name}.", vars(value), attributes | own))
    if "__subclasses__" in attributes:
        found |= {f"subclasses of {name}": them for name, value in found.items() if (them := _subclasses_of(value))}
    return found


def _subclasses_of(value: Any) -> list[type[Any]]:
    """Return the subclasses of one of the program's classes at any depth, except those that have been replaced."""
    if not (isinstance(value, type) and is_user_module(value.__module__)):
        return []
    subclasses: list[type[Any]] = list(filter(is_bound, type.__subclasses__(value)))
    subclasses.sort(key=lambda cls: (cls.__module__, cls.__qualname__))
    return [descendant for cls in subclasses for descendant in (cls, *_subclasses_of(cls))]


def _names(code: types.CodeType) -> tuple[set[str], set[str]]:
    """Return the globals that code reads, and all names in it; also those of functions inside it."""
    codes = list(code_objects(code))
    instructions = (one for inner in codes for one in dis.get_instructions(inner))
    read = {one.argval for one in instructions if one.opname in ("LOAD_GLOBAL", "LOAD_NAME")}
    return read, {name for inner in codes for name in inner.co_names}


def rest_of_function(function: types.FunctionType) -> dict[str, Any]:
    """Return what `code_of` leaves out, where it can change a result. It is empty for most functions."""
    rest: dict[str, Any] = {}
    code = function.__code__
    for index, inner in enumerate(code_objects(code)):
        if any(start in inner.co_code[::2] for start in _EXCEPT_CLAUSES):
            rest[f"try {index}"] = inner.co_exceptiontable  # the instructions do not say where an `else` begins
        if inner.co_posonlyargcount and inner.co_flags & CO_VARKEYWORDS:
            rest[f"slash {index}"] = inner.co_posonlyargcount  # it decides which keywords go to `**kwargs`
    text = function.__doc__
    if isinstance(text, str) and any(one.opname == "LOAD_CONST" and one.argval == text for one in dis.Bytecode(code)):
        rest["the docstring"] = text  # an equal constant shares its place
    if is_singledispatch(function):
        rest["the registry"] = vars(function)["registry"]
    return rest


def rest_of_class(cls: type[Any]) -> dict[str, Any]:
    """Return what a class has besides its bases, methods and plainly named attributes. It is empty for most."""
    attributes = vars(cls)
    rest = {
        name: value
        for name, value in attributes.items()
        if name.startswith("__") and name not in _SET_BY_PYTHON and type(value) in (str, int, float)
    }
    if is_user_module(type(cls).__module__):
        rest["the metaclass"] = type(cls)
    methods = [getattr(value, "__func__", None) for value in attributes.values() if type(value) is classmethod]
    if any(lists_subclasses(method.__code__) for method in methods if type(method) is types.FunctionType):
        rest["the subclasses"] = _subclasses_of(cls)
    for name, field in attributes.get("__dataclass_fields__", {}).items():
        if field.metadata:
            rest[f"metadata {name}"] = field.metadata
    return rest | _of_model(attributes) if "__pydantic_fields__" in attributes else rest


def _of_model(attributes: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields and settings that pydantic has moved out of the body of a class."""
    fields = attributes["__pydantic_fields__"]
    rest = {"field order": list(fields), "dataclass settings": attributes.get("__pydantic_config__")}
    options = [option for option in sys.modules["pydantic.fields"].FieldInfo.__slots__ if option[0] != "_"]
    for name, info in fields.items():
        rest[f"field {name}"] = [getattr(info, option, None) for option in options]
    for name, private in attributes.get("__private_attributes__", {}).items():
        rest[f"private {name}"] = private.default, private.default_factory
    decorators = attributes["__pydantic_decorators__"]
    for kind in decorators.__dataclass_fields__:
        rest |= {f"{kind} {name}": decorator.info for name, decorator in getattr(decorators, kind).items()}
    return rest


def _passed_on(code: types.CodeType) -> set[str]:
    """Return the globals and attributes whose values code uses for more than to reach one of their attributes."""
    instructions = [one for one in dis.get_instructions(code) if one.opname != "EXTENDED_ARG"]
    names = {
        one.argval
        for one, following in itertools.pairwise(instructions)
        if one.opname in ("LOAD_GLOBAL", "LOAD_NAME", "LOAD_ATTR")
        and not following.opname.endswith(("_ATTR", "_METHOD"))
    }
    return names.union(*(_passed_on(inner) for inner in code.co_consts if isinstance(inner, types.CodeType)))


def code_of(code: types.CodeType, docstring: str | None = None) -> Any:
    """Return what determines a function's behaviour, excluding its comments, docstring and position in the file.

    This uses bytecode rather than source, because the file may have been edited since the program started, and workers
    on other hosts may not have it.
    """
    constants = [code_of(one) if isinstance(one, types.CodeType) else one for one in code.co_consts]
    if constants and docstring is not None and constants[0] == docstring:
        constants[0] = None
    names = code.co_names, code.co_varnames, code.co_freevars
    return code.co_code, constants, names, code.co_argcount, code.co_kwonlyargcount, code.co_flags
