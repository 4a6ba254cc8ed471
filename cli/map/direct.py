"""Runs `zmesh map` without importing click, which would take a tenth of the time until the first output.

click remains the reference for the command line. This module accepts only flags that are plainly valid, and leaves
everything else to click, including help and all usage errors.
"""

import gc
import os
import sys
from collections import deque
from collections.abc import Sequence
from typing import Any, NoReturn

from zmesh.exceptions import MeshError

from .. import process
from .settings import FLAGS, Flag, Settings


def run_if_valid(arguments: Sequence[str]) -> None:
    """Run `zmesh map` with these arguments and exit. Return instead if click must parse them."""
    parsed = parse(arguments)
    if parsed is not None:
        process.run(lambda: _run(*parsed), is_whole_process=True)


def parse(arguments: Sequence[str]) -> tuple[tuple[str, ...], Settings] | None:
    """Return the words after the flags and the settings, exactly as click would. Return None if in doubt."""
    settings_by_flag = {name: setting for setting, flag in FLAGS.items() for name in flag.names}
    given: dict[str, Any] = {}
    rest = deque(arguments)
    while rest and rest[0].startswith("-") and rest[0] != "-":
        word = rest.popleft()
        if word == "--":
            break
        is_long = word.startswith("--")
        name = word.partition("=")[0] if is_long else word[:2]
        suffix = word.removeprefix(name)
        setting = settings_by_flag.get(name)
        if setting is None:
            return None
        flag = FLAGS[setting]
        if not flag.takes_value:
            if suffix and (is_long or suffix.startswith("-")):
                return None
            if suffix:  # -kj4 means -k -j4
                rest.appendleft(f"-{suffix}")
            given[setting] = True
            continue
        if suffix:
            value = _convert(flag, suffix.removeprefix("=") if is_long else suffix)
        else:
            value = _convert(flag, rest.popleft()) if rest else None
        if value is None:
            return None
        given[setting] = (*given.get(setting, ()), value) if flag.multiple else value
    return tuple(rest), Settings(**given)


def _convert(flag: Flag, text: str) -> str | int | None:
    """Return the value of a flag, or None if it is invalid."""
    if flag.bounds is None:
        return text if not flag.choices or text in flag.choices else None
    try:
        number = int(text)
    except ValueError:
        return None
    minimum, maximum = flag.bounds
    return number if minimum <= number and (maximum is None or number <= maximum) else None


def _run(words: Sequence[str], settings: Settings) -> NoReturn:
    try:
        from .run import run

        gc.freeze()
        gc.enable()
        sys.exit(run(words, settings))
    except KeyboardInterrupt:
        sys.exit(process.INTERRUPTED)
    except BrokenPipeError:  # exit silently, as click does
        nowhere = os.open(os.devnull, os.O_WRONLY)  # otherwise the interpreter retries the write at exit
        os.dup2(nowhere, 1)
        os.dup2(nowhere, 2)
        sys.exit(1)
    except MeshError as error:
        message, code = process.describe(error)
        print(message, file=sys.stderr, flush=True)
        sys.exit(code)
