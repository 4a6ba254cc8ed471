"""--py and --call: Python for each line, in workers that stay warm."""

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
from zmesh.exceptions import ConfigError
from zmesh.options.environments import files_of
from zmesh.options.ignore_files import Exclusions

from .amounts import share_of, slots_of
from .arguments.inputs import Inputs, Record, split_command_line
from .halt import FAILED_MAX
from .jobs.lines import NAMES, Expression, each
from .plan import read_inputs, shuffled
from .settings import FLAGS, WITH_PYTHON, Settings, changed
from .shown.output import streams


def expression(text: str) -> Callable[[Any], Any]:
    """Return the function of --py: `x` is its argument, and modules need no import.

    Raises:
        ConfigError: it is no expression, or a module that it names cannot be imported.
    """
    try:
        tree = ast.parse(text.strip(), "--py", "eval")
    except SyntaxError as error:
        hint = "; it is one expression, and modules need no import" if re.match(r"\s*(import|from) ", text) else ""
        raise ConfigError(f"--py {text}: {error.msg}, at character {error.offset or len(text)}{hint}") from None
    bound = {node.id for node in ast.walk(tree) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
    bound |= {node.arg for node in ast.walk(tree) if isinstance(node, ast.arg)} | {*NAMES, *vars(builtins)}
    dotted = {ast.unparse(node) for node in ast.walk(tree) if isinstance(node, ast.Name | ast.Attribute)}
    paths = [path for path in sorted(dotted) if re.fullmatch(r"[\w.]+", path) and path.split(".")[0] not in bound]
    return Expression(text.strip(), [path for path in paths if _is_module(path)])


def _is_module(path: str) -> bool:
    """Return whether dotted names are those of a module. Else they are an attribute, or the first line tells more."""
    try:
        _imported(path, "--py")
    except ModuleNotFoundError:
        return False
    return True


def _imported(name: str, flag: str) -> types.ModuleType:
    """Return a module.

    Raises:
        ModuleNotFoundError: there is none of that name.
        ConfigError: its code has failed.
    """
    try:
        return importlib.import_module(name)
    except SystemExit:
        raise ConfigError(f'{flag}: importing {name} exits: put that under `if __name__ == "__main__":`') from None
    except Exception as error:
        if isinstance(error, ModuleNotFoundError) and f"{name}.".startswith(f"{error.name}."):
            raise
        raise ConfigError(f"{flag}: importing {name} failed with {type(error).__name__}: {error}") from None


def named(text: str) -> Callable[[Any], Any]:
    """Return the function MODULE:FUNCTION of --call.

    Raises:
        ConfigError: there is none.
    """
    module, _, name = text.partition(":")
    if not module or not name:
        raise ConfigError(f"--call {text}: say MODULE:FUNCTION, e.g. os.path:getsize")
    if module.endswith(".py") and os.path.isfile(module):
        raise ConfigError(f"--call {text}: name the module, not its file: {module[:-3].replace('/', '.')}:{name}")
    try:
        found: Any = functools.reduce(getattr, name.split("."), _imported(module, "--call"))
    except (ImportError, AttributeError) as error:
        raise ConfigError(f"--call {text}: {error}") from None
    if not callable(found):
        raise ConfigError(f"--call {text}: that is no function")
    function: Callable[[Any], Any] = found
    return function


def run(out: Any, function: Any, found: Inputs, *, keep_order: bool, batch: int | None, at_once: int | None) -> int:
    """Do it for all inputs; returns how many failed, 101 at most.

    Args:
        out: to which results are written, as bytes.
        function: what `each` returned, as a remote function.
        at_once: so many tasks; as many as there are CPUs, and some ahead, by default.
    """
    each_one: Iterator[Any] = (_value(one, found.names) for one in _checked(found))
    inputs = iter(lambda: list(itertools.islice(each_one, batch)), []) if batch else each_one
    failed, watched = 0, os.isatty(1)
    try:
        for text, wrong in (zmesh.map if keep_order else zmesh.map_unordered)(function, inputs, buffersize=at_once):
            out.write(_bytes(text))
            if watched:
                out.flush()
            if wrong:
                failed += 1
                print(f"zmesh: {wrong}", file=sys.stderr)
    finally:
        out.flush()
    return min(FAILED_MAX, failed)


def _bytes(text: str) -> bytes:
    try:
        return text.encode(errors="surrogateescape")
    except UnicodeEncodeError:  # JSON may hold half a character
        return text.encode(errors="surrogatepass")


def _checked(found: Inputs) -> Iterator[Record]:
    """Yield the records, and warn of the first with values that the header has no name for."""
    for record in found.records:
        is_too_long = found.names and any(record[len(found.names) :])
        if is_too_long:
            print(
                f"zmesh: {record!r} has more fields than the header; the surplus of such lines is dropped. --colsep "
                "also splits inside quotes: read quoted CSV with zmesh.data.read_csv",
                file=sys.stderr,
            )
        yield record
        if is_too_long:
            break
    yield from found.records


def _value(record: Record, names: list[str]) -> Any:
    """Return what an expression calls x: the line, its columns, or with --header {name: column}."""
    if names:
        return dict(zip(names, record, strict=False))
    return record[0] if len(record) == 1 else record


def _local_modules() -> list[str]:
    """Return the files and directories of the modules and packages that were imported from this directory.

    Those with a file that its ignore files exclude are left out: they travel, without that file, in its copy.
    """
    here = os.getcwd()
    files = (getattr(module, "__file__", None) or "" for name, module in list(sys.modules.items()) if "." not in name)
    paths = (path.removesuffix("/__init__.py") for path in files if path.endswith(".py"))
    local, excluded = [path for path in paths if os.path.dirname(path) == here], Exclusions(here).excludes
    return [path for path in local if not any(excluded(file.name) for file in files_of(path, module=True))]


def run_lines(words: Sequence[str], given: Settings) -> int:
    """Run --py or --call."""
    out, sys.stdout = streams()[0], sys.stderr  # what modules and workers print is no result
    command, sources = split_command_line(words)
    if command:
        raise ConfigError(f"--py and --call run no command: {' '.join(command)!r} is one. Arguments follow :::")
    if others := [name for name in changed(given) if name not in WITH_PYTHON]:
        flags = ", ".join("/".join(FLAGS[name].names[:2]) for name in others)
        raise ConfigError(f"--py and --call know no {flags}: these are for commands")
    if given.py is not None and given.call is not None:
        raise ConfigError("give --py or --call, not both; an expression may call a function: --py 'module.f(x)'")
    sys.path.insert(0, "")  # modules of this directory count, as with python -m; other hosts get a copy of it
    do = expression(given.py) if given.py is not None else named(given.call or "")
    function = each(do, as_json=given.json, many=given.batch is not None)
    found = read_inputs(sources, given)
    if given.shuf:
        found.records = iter(shuffled(found.records))
    # Another host may have a directory of this name, as for the files of earlier jobs, but not the modules.
    modules = _local_modules() if len(zmesh.nodes()) > 1 else []
    cpus = zmesh.cluster_resources().get("CPU", 0)
    slots = slots_of(given.jobs, cpus)
    return run(
        out,
        zmesh.remote(function).options(
            num_cpus=share_of(slots, cpus),
            name="Python",
            max_retries=1,
            runtime_env={"py_modules": modules} if modules else None,
        ),
        found,
        keep_order=given.keep_order,
        batch=given.batch,
        at_once=slots if given.jobs else None,
    )
