"""Finds what string annotations refer to, for libraries such as FastAPI that evaluate them in the worker.

An annotation is a string if it is quoted, or under `from __future__ import annotations`. Its names then appear in no
bytecode, so code_names.py does not find them.
"""

import ast
import copy
import dataclasses
import dis
import itertools
import types
import typing
from collections.abc import Iterator
from typing import Any

from zmesh._base.cloud_pickler import annotations_of
from zmesh._base.functions import code_objects


def names_in(function: types.FunctionType) -> list[str]:
    """Return the names in the string annotations of a function, and of the functions that its body defines."""
    own = annotations_of(function).values()
    return [name for annotation in (*own, *_nested_annotations(function.__code__)) for name in _names_of(annotation)]


def evaluated_fields(cls: type[Any]) -> dict[str, Any]:
    """Return the attributes that hold the field types of a dataclass, TypedDict or NamedTuple, without strings.

    A class has no globals of its own, so pydantic evaluates its string annotations in the class's module, which the
    worker may lack. They are therefore evaluated here, in the sender. The result is empty for other kinds of class, and
    if an annotation cannot be evaluated.
    """
    fields: dict[str, dataclasses.Field[Any]] = vars(cls).get("__dataclass_fields__", {})
    if not (fields or issubclass(cls, (dict, tuple))):
        return {}
    try:
        hints = typing.get_type_hints(cls, include_extras=True)
        own = {name: hints[name] for name in cls.__annotations__}
    except Exception:  # for example, a name that is imported only under TYPE_CHECKING
        return {}
    attributes: dict[str, Any] = {"__annotations__": own} if own else {}
    if fields:
        fields = attributes["__dataclass_fields__"] = {name: copy.copy(field) for name, field in fields.items()}
        for name, field in fields.items():
            field.type = hints.get(name, field.type)
    return attributes


def _nested_annotations(code: types.CodeType) -> Iterator[str]:
    """Yield the string annotations of the functions that a code object defines.

    A function's `__annotate__` loads each one as a constant, directly after the name of its parameter.
    """
    codes = list(code_objects(code))[1:]
    keys = {name for inner in codes for name in inner.co_varnames[: inner.co_argcount + inner.co_kwonlyargcount]}
    keys.add("return")
    for annotate in (inner for inner in codes if inner.co_name == "__annotate__"):
        instructions = (one for one in dis.get_instructions(annotate) if one.opname != "EXTENDED_ARG")
        constants = (one.argval if one.opname == "LOAD_CONST" else None for one in instructions)
        yield from (text for key, text in itertools.pairwise(constants) if isinstance(text, str) and key in keys)


def _names_of(annotation: object) -> Iterator[str]:
    if isinstance(annotation, typing.ForwardRef):
        annotation = annotation.__forward_arg__
    if isinstance(annotation, str):
        try:
            tree = ast.parse(annotation.strip(), mode="eval")
        except SyntaxError, ValueError:
            return
        yield from (node.id for node in ast.walk(tree) if isinstance(node, ast.Name))
        yield from _quoted_names(tree)
    elif typing.get_origin(annotation) is not typing.Literal:
        for argument in typing.get_args(annotation):
            yield from _names_of(argument)


def _quoted_names(node: ast.AST) -> Iterator[str]:
    """Yield the names of quoted types, as in `list["Item"]`. The strings in a call or a Literal are only data."""
    is_literal = isinstance(node, ast.Subscript) and ast.unparse(node.value).endswith("Literal")
    if isinstance(node, ast.Constant):
        yield from _names_of(node.value)
    elif not (is_literal or isinstance(node, ast.Call)):
        for child in ast.iter_child_nodes(node):
            yield from _quoted_names(child)
