"""Makes `super(Child, self)` work in a class with `@zmesh.remote`, where the name `Child` is bound to an ActorClass.

In the methods that name both `super` and their class, the name `super` is replaced by that of a function which unwraps
its first argument.
"""

import inspect
import types
from collections.abc import Callable
from typing import Any

_NAME = "_zmesh_super"


def support_explicit_super(cls: type[Any]) -> None:
    """Adapt the methods of a class that is being decorated."""
    for member in list(vars(cls).values()):
        for part in (member.fget, member.fset, member.fdel) if isinstance(member, property) else (member,):
            function = part.__func__ if isinstance(part, classmethod | staticmethod) else part
            function = inspect.unwrap(function) if isinstance(function, types.FunctionType) else None
            # If the name is bound to the class itself, as in `zmesh.remote(Child).remote()`, nothing needs to change.
            if isinstance(function, types.FunctionType) and function.__globals__.get(cls.__name__) is not cls:
                code = _with_replaced_super(function.__code__, cls.__name__)
                if code != function.__code__:
                    function.__globals__.setdefault(_NAME, _new_super())
                    function.__code__ = code


def _with_replaced_super(code: types.CodeType, class_name: str) -> types.CodeType:
    constants = [_with_replaced_super(item, class_name) if inspect.iscode(item) else item for item in code.co_consts]
    names = code.co_names
    if class_name in (*names, *code.co_freevars) and "__class__" in code.co_freevars:
        names = tuple(_NAME if name == "super" else name for name in names)
    return code.replace(co_consts=tuple(constants), co_names=names)


def _new_super() -> Callable[..., Any]:
    # A local function is pickled by value, so that a stored class names no internal module. It must use no globals.
    def unwrapping_super(*arguments: Any) -> Any:
        if arguments:
            cls, *rest = arguments
            return super(cls if isinstance(cls, type) else cls.__wrapped__, *rest)
        import sys

        caller = sys._getframe(1)
        return super(caller.f_locals["__class__"], caller.f_locals[caller.f_code.co_varnames[0]])

    return unwrapping_super
