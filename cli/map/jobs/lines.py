"""The worker side of --py and --call: evaluates Python for each input line.

Anything printed while a line is evaluated appears before that line's result. Output from imports and subprocesses goes
to standard error. Bytes are written unchanged, coroutines are awaited, and `sys.exit(0)` is not a failure. If a line
crashes a worker, the run stops with an error that names the line. To identify that line, zmesh may evaluate nearby
lines up to three times.
"""

import functools
import importlib
import io
import json
import os
import re
import reprlib
import sys
import types
from collections.abc import Callable
from typing import Any

NAMES = ("x", "line", "_")  # the variables through which a --py expression can refer to the input line


class Expression:
    """The callable for a --py expression.

    Args:
        text: The source of the expression.
        modules: The modules that the expression uses, such as `urllib` and `urllib.parse`. Each process imports them on
            first use.
    """

    def __init__(self, text: str, modules: list[str]) -> None:
        self._text, self._modules = text, modules

    @functools.cached_property
    def _ready(self) -> tuple[types.CodeType, dict[str, Any]]:
        imported = {name: importlib.import_module(name) for name in self._modules}
        top_level = {name: module for name, module in imported.items() if "." not in name}
        return compile(self._text, "--py", "eval"), top_level

    def __call__(self, value: Any) -> Any:
        """Evaluate the expression for one input."""
        code, names = self._ready
        return eval(code, names | dict.fromkeys(NAMES, value))


def wrap_function(function: Callable[[Any], Any], *, as_json: bool, is_batch: bool) -> Callable[[Any], tuple[str, str]]:
    """Wrap a function so that it returns (output text, error message) for one input.

    Anything that the function prints precedes its result. A result of None produces no line, and bytes are written
    unchanged.

    Args:
        function: The user's function.
        as_json: Parse inputs and format results as JSON.
        is_batch: Whether the function receives a list of inputs. If so, it may also return a list of results.
    """

    printed = io.StringIO()
    to_text = _to_json if as_json else _text
    multiline_types = (types.GeneratorType, list, tuple) if is_batch else types.GeneratorType

    def evaluate(item: Any) -> tuple[str, str]:
        stdout, sys.stdout = sys.stdout, printed
        try:
            value = item if not as_json else [_from_json(text) for text in item] if is_batch else _from_json(item)
            result = function(value)
            if isinstance(result, types.CoroutineType):
                import asyncio

                result = asyncio.run(result)
            tolist = getattr(result, "tolist", None)  # convert NumPy arrays and similar types to plain Python values
            result = result if tolist is None else tolist()
            is_multiline = isinstance(result, multiline_types)
            texts = [f"{to_text(text)}\n" for text in (result if is_multiline else [result]) if text is not None]
            return _taken(printed) + "".join(texts), ""
        except (Exception, SystemExit) as error:
            if isinstance(error, SystemExit) and not error.code:
                # This is not a failure, because a script's main() may end with sys.exit(0).
                return _taken(printed), ""
            return _taken(printed), f"{reprlib.repr(item)}: {type(error).__name__}: {error}"
        finally:
            sys.stdout = stdout

    return evaluate


def _from_json(text: Any) -> Any:
    """Parse a line as JSON, ignoring a byte order mark. In concatenated files, any line may start with such a mark."""
    return json.loads(text.removeprefix("\ufeff") if isinstance(text, str) else text)


def _to_json(value: Any) -> str:
    """Serialize a value to JSON without escaping non-ASCII text.

    Lone surrogates are still escaped, because UTF-8 cannot encode them.
    """
    text = json.dumps(value, default=_plain, ensure_ascii=False)
    return text if text.isascii() else re.sub("[\ud800-\udfff]", lambda match: f"\\u{ord(match[0]):04x}", text)


def _text(value: Any) -> str:
    return os.fsdecode(value) if isinstance(value, bytes) else str(value)


def _taken(printed: io.StringIO) -> str:
    """Return the captured output and clear the buffer."""
    text = printed.getvalue()
    if text:
        printed.seek(0)
        printed.truncate()
    return text


def _plain(value: Any) -> Any:
    """Convert a value that the JSON encoder does not support."""
    if hasattr(value, "tolist"):  # NumPy arrays, NumPy scalars and similar types convert themselves
        return value.tolist()
    return list(value) if isinstance(value, set | frozenset) else str(value)
