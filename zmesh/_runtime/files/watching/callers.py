"""Tells the files and variables that the user's code asks for from those that libraries use on their own."""

import itertools
import os
from collections.abc import Callable, Iterator
from types import CodeType, FrameType

from zmesh._base import observed_calls
from zmesh._base.user_modules import is_user_frame, package_of

_ITEMS_MAX = 100  # how much of a list, tuple or dict among the arguments is searched
_HAS_VARARGS, _HAS_VARKEYWORDS = 0x04, 0x08  # flags of a code object; `inspect` is slow to import

own_modules: set[str] = set()  # installed packages that count as the user's code; see `packages.own_modules`
last_user_code: CodeType | None = None  # most accesses come from the same function as the previous one


def library_frames(frame: FrameType | None) -> list[FrameType] | None:
    """Return the frames of libraries, from this one outwards, up to the user's code.

    Return None if zmesh has called them, or they are part of an import.
    """
    global last_user_code
    if frame is not None and frame.f_code is last_user_code:
        return []
    frames: list[FrameType] = []
    while frame is not None and frame.f_globals is vars(observed_calls):  # one wrapper may call another
        frame = frame.f_back
    while frame is not None and (module := package_of(frame)) not in ("zmesh", "zmesh_cli"):
        if module in own_modules or is_user_frame(frame):
            last_user_code = frame.f_code
            return frames
        if frame.f_code.co_filename.startswith("<frozen importlib."):
            return None
        frames.append(frame)
        frame = frame.f_back
    return None


def is_named_by_user(frame: FrameType | None, names_it: Callable[[str], bool]) -> bool:
    """Return whether a frame is the user's own, or is part of a call to which the user has passed a fitting string.

    Args:
        names_it: Tests a string or path among the arguments of the call.
    """
    frames = library_frames(frame)
    if not frames:
        return frames is not None
    code, values = frames[-1].f_code, frames[-1].f_locals
    count = code.co_argcount + code.co_kwonlyargcount
    count += bool(code.co_flags & _HAS_VARARGS) + bool(code.co_flags & _HAS_VARKEYWORDS)
    return any(text and names_it(text) for name in code.co_varnames[:count] for text in _strings(values.get(name), 2))


def _strings(value: object, depth: int) -> Iterator[str]:
    if isinstance(value, str | os.PathLike):
        yield os.fsdecode(value)
    elif depth and isinstance(value, list | tuple | dict):
        for item in itertools.islice(value.values() if isinstance(value, dict) else value, _ITEMS_MAX):
            yield from _strings(item, depth - 1)
