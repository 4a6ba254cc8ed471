"""Which global names the code of a function uses, including the functions and classes that it defines."""

import functools
import re
import types

CODES_MAX = 4096

_PANDAS = {"query", "eval"}  # methods that take names of variables in a string
_VARIABLE = r"(?<!\w)@([^\W\d]\w*)"
_GLOBAL_OPERATIONS = ("LOAD_GLOBAL", "STORE_GLOBAL", "DELETE_GLOBAL", "LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS")


@functools.lru_cache(CODES_MAX)
def global_names(code: types.CodeType) -> tuple[str, ...]:
    """Return the globals and builtins that code may use, and those such as `limit` in `frame.query("a > @limit")`.

    Other strings are not searched: `frame["price"]` would send a global `price` that is not needed.
    """
    import dis

    instructions = list(dis.get_instructions(code))
    own = {one.argval for one in instructions if one.opname == "STORE_NAME"} | {"__name__"}  # of a class body
    names = [
        one.argval
        for one in instructions
        if one.opname in _GLOBAL_OPERATIONS and not (one.opname == "LOAD_NAME" and one.argval in own)
    ]
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            names += global_names(constant)
        elif isinstance(constant, str) and not _PANDAS.isdisjoint(code.co_names):
            names += [name for name in re.findall(_VARIABLE, constant) if name not in code.co_varnames]
    return tuple(dict.fromkeys(names))


def assigned_names(code: types.CodeType) -> list[str]:
    """Return the globals that code itself assigns."""
    import dis

    return [one.argval for one in dis.get_instructions(code) if one.opname == "STORE_GLOBAL"]


def lists_subclasses(code: types.CodeType) -> bool:
    """Return whether code uses `__subclasses__`."""
    inner = (constant for constant in code.co_consts if isinstance(constant, types.CodeType))
    return "__subclasses__" in code.co_names or any(map(lists_subclasses, inner))
