"""Finds out what a pool's workers have if they are not forked from the program, by asking two such processes.

They run the script again, without its `if __name__ == "__main__":`. Workers in the mesh must not do that: the script
may depend on its machine, and under `forkserver` it runs only once for all workers, so it may well clear their output.
"""

import contextlib
import hashlib
import itertools
import logging
import pickle
import random
import sys
import types
from typing import Any, NamedTuple

from zmesh._launch import imports
from zmesh._runtime.program import library_settings, loggers, warning_filters

_SCRIPT = ("__main__", "__mp_main__")
# Calls can take these to the mesh, although the standard pickler rejects them.
_VIEWS: tuple[type[Any], ...] = (types.MappingProxyType, type({}.keys()), type({}.values()), type({}.items()))


class Spawned(NamedTuple):
    """The state of a new worker.

    Attributes:
        script: The `digest` of each global of the script.
        changed: By module, that of each variable which has changed since the import.
        settings: Its warning filters, and the settings of libraries.
        logging: Its `loggers.state`.
        handlers: Its `log_handlers`.
        generators: By module, the state of the global random generator, if all workers start with the same.
    """

    script: dict[str, bytes]
    changed: dict[str, dict[str, bytes]]
    settings: tuple[Any, Any]
    logging: dict[str, Any]
    handlers: dict[str, list[Any]]
    generators: dict[str, Any]


def examine(context: Any) -> Spawned | None:
    """Return the state with which the workers of a context start, or None if they fail."""
    with contextlib.ExitStack() as cleanup:
        # The numbers of the program's own processes must not change, since it may choose a seed or a device by them.
        numbering = vars(sys.modules[type(context).__module__].process)
        counter, numbering["_process_counter"] = numbering["_process_counter"], itertools.count(1)
        cleanup.callback(numbering.update, _process_counter=counter)
        readers = []
        for is_first in True, False:
            reader, writer = context.Pipe(duplex=False)
            readers.append(cleanup.enter_context(reader))
            with writer:
                process = context.Process(target=_describe, args=[writer, is_first], daemon=True)
                process.start()
            cleanup.callback(process.join)
            cleanup.callback(process.kill)  # threads of the script would delay its exit
        try:
            first, second = (Spawned(*pickle.loads(reader.recv_bytes())) for reader in readers)
        except EOFError:
            return None
    other = second.generators
    seeded = {name: state for name, state in first.generators.items() if digest(state) == digest(other.get(name))}
    return first._replace(generators=seeded)


def _describe(writer: Any, is_first: bool) -> None:
    """In a new process: send its state. Of the second, only the generators are needed."""
    settings, generators = (warning_filters.current(), library_settings.current()), global_generators()
    variables = {"__main__": imports.globals_of("__main__")}
    if is_first:
        variables |= {name: imports.changed_since_import(name, imports.globals_of(name)) for name in imports.modules()}
    digests = {
        module: {name: digest(value) for name, value in values.items() if is_first and str(name)[:2] != "__"}
        for module, values in variables.items()
    }
    script = digests.pop("__main__")
    generators["random"] = random.getstate()
    state = loggers.state()
    handlers = {_in_program(name): log_handlers(name) for name, (*_, own) in state["loggers"].items() if own}
    state["loggers"] = {_in_program(name): values for name, values in state["loggers"].items()}
    writer.send_bytes(pickle.dumps((script, digests, settings, state, handlers, generators)))


def _in_program(logger: str) -> str:
    """Return the program's name for a worker's logger, which may be named after the script."""
    return logger.replace("__mp_main__", "__main__")


def log_handlers(name: str) -> list[Any]:
    """Describe the handlers that get the records of a logger: its own, and those of its ancestors."""
    descriptions = []
    logger: logging.Logger | None = logging.getLogger(name)
    while logger is not None:
        for handler in logger.handlers:
            if type(handler) is not logging.NullHandler:
                place, layout = getattr(handler, "baseFilename", ""), getattr(handler.formatter, "_fmt", "")
                descriptions.append((type(handler).__qualname__, place, handler.level, layout))
        logger = logger.parent if logger.propagate else None
    return descriptions


def global_generators() -> dict[str, Any]:
    """Return the states of those global generators that a fork passes on, by module. NumPy's must be seeded."""
    states = {}
    numpy = getattr(sys.modules.get("numpy.random.mtrand"), "_rand", None)
    if numpy is not None and numpy._bit_generator._seed_seq is None:
        states["numpy.random"] = numpy.get_state(legacy=False)
    if (torch := getattr(sys.modules.get("torch"), "default_generator", None)) is not None:
        states["torch"] = torch.get_state().numpy()
    return states


def digest(value: Any) -> bytes:
    """Return bytes that are the same for equal values in the program and in a worker. Otherwise, return the type."""
    hasher = hashlib.sha256()
    try:
        _Describer(types.SimpleNamespace(write=hasher.update), pickle.HIGHEST_PROTOCOL).dump(value)
    except Exception:  # pickling runs the program's code
        return type(value).__qualname__.encode()
    return hasher.digest()


class _Describer(pickle.Pickler):
    """Writes a pickle that is never loaded, and in which the script has no name."""

    def reducer_override(self, value: Any) -> Any:
        cls = type(value)
        is_definition = issubclass(cls, type | types.FunctionType)
        is_by_value = is_definition and (value.__module__ in _SCRIPT or "<" in value.__qualname__)
        if is_by_value and cls is types.FunctionType:
            cells = [cell.cell_contents for cell in value.__closure__ or () if cell != types.CellType()]
            state = value.__code__, value.__defaults__, value.__kwdefaults__, cells, vars(value)
            return str, (value.__qualname__,), state
        if cls is types.CodeType:  # not its file, whose path may be spelled differently
            return str, (value.co_code,), (value.co_firstlineno, value.co_names, value.co_consts)
        if cls in _VIEWS:
            return str, (cls.__name__,), [list(value.items() if cls is types.MappingProxyType else value)]
        if is_by_value:
            attributes = {name: part for name, part in vars(value).items() if _is_data(name, part)}
            return str, (value.__qualname__,), attributes
        if cls is types.ModuleType or issubclass(cls, logging.Logger):  # the latter is often named after the script
            return str, (cls.__name__,)
        if hasattr(cls, "__get__") and getattr(value, "__module__", None) in _SCRIPT and hasattr(value, "__wrapped__"):
            return str, (cls.__name__,), [value.__wrapped__]
        if issubclass(cls, getattr(sys.modules.get("numpy"), "memmap", ())):
            return str, (str(value.filename),), value.shape
        if issubclass(cls, getattr(sys.modules.get("torch"), "Tensor", ())):  # its own pickle holds its address
            return str, (str(value.dtype),), [value.detach().cpu().double().numpy()]
        return NotImplemented


def _is_data(name: str, value: Any) -> bool:
    """Return whether an attribute of a class is neither a method nor one of the caches of Python, such as of enums."""
    return not (name.startswith("_") and name.endswith(("_", "_impl"))) and not hasattr(type(value), "__get__")
