"""--py and --call: evaluates Python for each input line, in long-lived workers.

Unlike a shell command, Python gets only valid text, except with -0 or for the name of an existing file. All line
endings are accepted. --json and --header skip empty lines.
"""

import ast
import builtins
import functools
import importlib
import itertools
import os
import re
import sys
import types
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import zmesh
from zmesh._api import growth
from zmesh.exceptions import ConfigError

from .amounts import cpus_per_job, parse_slots
from .arguments.inputs import Inputs, Record, split_command_line, until_invalid
from .halt import FAILED_MAX
from .jobs.lines import NAMES, Expression, wrap_function
from .plan import read_inputs, shuffled
from .reporting.output import streams
from .settings import FLAGS, WITH_PYTHON, Settings, changed


def expression(text: str) -> Callable[[Any], Any]:
    """Compile a --py expression into a function of `x`. Modules that the expression uses are imported automatically.

    Raises:
        ConfigError: The text is not an expression, or a module that it uses fails to import.
    """
    try:
        tree = ast.parse(text.strip(), "--py", "eval")
    except SyntaxError as error:
        hint = "; use one expression: modules need no import" if re.match(r"\s*(import|from) ", text) else ""
        raise ConfigError(f"--py {text}: {error.msg}, at character {error.offset or len(text)}{hint}") from None
    bound = {node.id for node in ast.walk(tree) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
    bound |= {node.arg for node in ast.walk(tree) if isinstance(node, ast.arg)} | {*NAMES, *vars(builtins)}
    dotted = {ast.unparse(node) for node in ast.walk(tree) if isinstance(node, ast.Name | ast.Attribute)}
    paths = [path for path in sorted(dotted) if re.fullmatch(r"[\w.]+", path) and path.split(".")[0] not in bound]
    return Expression(text.strip(), [path for path in paths if _is_module(path)])


def _is_module(path: str) -> bool:
    """Return whether a dotted name refers to an importable module, rather than to an attribute or to nothing."""
    try:
        _import_module(path, "--py")
    except ModuleNotFoundError:
        return False
    return True


def _import_module(name: str, flag: str) -> types.ModuleType:
    """Import a module that --py or --call needs. `flag` is the option name to show in error messages.

    Raises:
        ModuleNotFoundError: The module does not exist.
        ConfigError: The module raised an exception or exited.
    """
    try:
        return importlib.import_module(name)
    except SystemExit:
        raise ConfigError(
            f'{flag}: {name} exits when it is imported: move that code under `if __name__ == "__main__":`'
        ) from None
    except Exception as error:
        if isinstance(error, ModuleNotFoundError) and f"{name}.".startswith(f"{error.name}."):
            raise
        raise ConfigError(f"{flag}: importing {name} failed with {type(error).__name__}: {error}") from None


def import_function(text: str) -> Callable[[Any], Any]:
    """Import the function that is given to --call in the form MODULE:FUNCTION.

    Raises:
        ConfigError: The function does not exist or is not callable.
    """
    module, _, name = text.partition(":")
    if not module or not name:
        raise ConfigError(f"--call must have the form MODULE:FUNCTION, e.g. os.path:getsize; got {text}")
    if module.endswith(".py") and os.path.isfile(module):
        raise ConfigError(f"--call {text}: name the module, not its file: {module[:-3].replace('/', '.')}:{name}")
    try:
        target: Any = functools.reduce(getattr, name.split("."), _import_module(module, "--call"))
    except (ImportError, AttributeError) as error:
        raise ConfigError(f"--call {text}: {error}") from None
    if not callable(target):
        raise ConfigError(f"--call {text}: the object is not callable")
    function: Callable[[Any], Any] = target
    return function


def run(
    out: Any, function: Any, inputs: Inputs, *, keep_order: bool, batch: int | None, concurrency: int | None
) -> int:
    """Apply the function to all inputs, and return the number of failures, capped at 101.

    Args:
        out: The binary stream for the results.
        function: The result of `wrap_function`, as a remote function.
        inputs: The input records.
        keep_order: Write the results in input order.
        batch: The number of inputs per call, or None to pass them one by one.
        concurrency: The number of concurrent tasks. If None, one task runs per CPU and a few more are queued.
    """
    values: Iterator[Any] = (_value(record, inputs.names) for record in inputs.records)
    items = iter(lambda: list(itertools.islice(values, batch)), []) if batch else values
    failed, is_terminal = 0, os.isatty(1)
    apply = zmesh.map if keep_order else zmesh.map_unordered
    try:
        with until_invalid(items) as valid_items:
            for text, error in apply(function, valid_items, buffersize=concurrency):
                out.write(_encode(text))
                if is_terminal:
                    out.flush()
                if error:
                    failed += 1
                    print(f"zmesh: {error}", file=sys.stderr)
    finally:
        out.flush()
    return min(FAILED_MAX, failed)


def _encode(text: str) -> bytes:
    try:
        return text.encode(errors="surrogateescape")
    except UnicodeEncodeError:  # parsed JSON may contain a lone surrogate that "surrogateescape" cannot encode
        return text.encode(errors="surrogatepass")


def _value(record: Record, names: list[str]) -> Any:
    """Return the argument for --py or --call.

    The argument is the line or a list of its columns. With --header, it is a dict that maps column names to values.
    """
    if names:
        return dict(zip(names, record, strict=False))
    return record[0] if len(record) == 1 else record


def run_lines(words: Sequence[str], settings: Settings) -> int:
    """Run --py or --call."""
    out, _ = streams()
    # Send anything else that is printed, such as the output of imports and workers, to stderr, so that it does not mix
    # with the results.
    sys.stdout = sys.stderr
    command, sources = split_command_line(words)
    if command:
        raise ConfigError(
            f"--py and --call cannot be used with a command; got {' '.join(command)!r}. Put arguments after :::"
        )
    if unsupported := [name for name in changed(settings) if name not in WITH_PYTHON]:
        flags = ", ".join("/".join(FLAGS[name].names[:2]) for name in unsupported)
        raise ConfigError(f"--py and --call cannot be used with flags that apply only to commands: {flags}")
    if settings.py is not None and settings.call is not None:
        raise ConfigError("give --py or --call, not both; an expression may call a function: --py 'module.f(x)'")
    # Import from the current directory, as `python -m` does.
    sys.path.insert(0, "")
    user_function = expression(settings.py) if settings.py is not None else import_function(settings.call or "")
    function = wrap_function(user_function, as_json=settings.json, is_batch=settings.batch is not None)
    inputs = read_inputs(sources, settings)
    if settings.shuf:
        inputs.records = iter(shuffled(inputs.records))
    growth.wait_for_cpus()
    cpus = zmesh.cluster_resources().get("CPU", 0)
    slots = parse_slots(settings.jobs, cpus)
    return run(
        out,
        zmesh.remote(function).options(
            num_cpus=cpus_per_job(slots, cpus),
            name="Python",
            max_retries=1,
        ),
        inputs,
        keep_order=settings.keep_order,
        batch=settings.batch,
        concurrency=slots if settings.jobs else None,
    )
