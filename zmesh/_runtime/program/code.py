"""Imports a program's modules from an archive, in a worker on another host. `files/modules.py` selects them.

A module has the `__file__` that it has on the program's machine, but its source and bytecode are in the host's cache.
An index says what else the program's directories hold, so that an import need not wait for that machine.
"""

import contextlib
import importlib.util
import itertools
import json
import linecache
import os
import sys
import threading
import zlib
from collections.abc import Callable, Iterator, Sequence
from importlib import machinery
from importlib.machinery import FileFinder, ModuleSpec, SourceFileLoader
from types import CodeType, ModuleType
from typing import Any, NamedTuple

from zmesh._base.user_modules import is_installed
from zmesh._runtime.share.worker import shared
from zmesh.exceptions import RuntimeEnvError

LATE_MODULE_S = 5.0  # how long an import waits for the program's machine, which may have a new or changed module


class Unsent(NamedTuple):
    """A module that is not in the archive. The fields are those of its file, or of its `__init__.py`."""

    is_source: bool
    nbytes: int
    modified_ns: int


class Index(NamedTuple):
    """Accompanies an archive of modules. All paths are those of the program's machine."""

    # The modules of each directory that the archive lacks, by name. None stands for a plain subdirectory.
    directories: dict[str, dict[str, Unsent | None]]
    # For each top-level module that the program has imported: the directory that holds it, and its files in that.
    imported: dict[str, tuple[str, list[str]]]
    script: str

    def encode(self) -> bytes:
        """Return the value for a task's options."""
        return zlib.compress(json.dumps(self).encode())


class Code:
    """The archive from which this process imports. It is the first finder of `sys.meta_path`.

    Args:
        is_trusted: Returns whether modules may be imported from this host's own directory at a path.
    """

    def __init__(self, is_trusted: Callable[[str], bool]) -> None:
        self.unpacked = ""
        self.index = Index({}, {}, "")
        self.is_trusted = is_trusted
        self._cache = ""
        self._search: threading.Thread | None = None
        self._directories: dict[str, str] = {}  # the program's path of each, by its paths on this host

    def use(self, unpacked: str, index: bytes) -> None:
        """Import from this archive from now on.

        Raises:
            RuntimeEnvError: This process has already imported the host's own version of a module.
        """
        if not self.unpacked:
            sys.meta_path[:] = [self, *sys.meta_path, _LateModules(self)]
            sys.path_hooks.insert(0, self._finder_of)
        self.unpacked, self._cache = unpacked, os.path.dirname(unpacked)
        self.index = Index(*json.loads(zlib.decompress(index)))
        self._directories = {
            here: path for path in self.index.directories for here in (path, shared.locate(path), unpacked + path)
        }
        for entry in [entry for entry in sys.path_importer_cache if os.path.normpath(entry) in self._directories]:
            del sys.path_importer_cache[entry]
        if self.index.script and os.path.isfile(unpacked + self.index.script):
            _remember_source(self.index.script, unpacked + self.index.script)
        for name in self.index.imported.keys() & sys.modules.keys():
            spec = getattr(sys.modules[name], "__spec__", None)
            if spec is None or not spec.has_location or name in sys.stdlib_module_names:
                continue
            if not self._may_stand_in(name, spec):
                raise RuntimeEnvError(
                    f"{spec.origin} on the host {os.uname().nodename} differs from the module {name} that the program "
                    "has imported, but the worker has already loaded it. Do not preload it, or update it there"
                )

    def patiently[T](self, search: Callable[[], T]) -> T | None:
        """Search a shared directory in a thread, which an unreachable machine may block. Return None in that case."""
        found: list[T] = []
        if self._search is None or not self._search.is_alive():
            thread = threading.Thread(target=lambda: found.append(search()), name="zmesh-import", daemon=True)
            with contextlib.suppress(RuntimeError):  # the interpreter is exiting
                thread.start()
                thread.join(LATE_MODULE_S)
            self._search = thread
        return next(iter(found), None)

    def entry_for(self, path: str) -> str | None:
        """Return what takes the place of one of the program's directories on the import path, if it is known."""
        if shared.contains(here := shared.locate(path)):
            return here
        return self.unpacked + path if path in self.index.directories else None

    def _finder_of(self, entry: str) -> "_Finder | FileFinder":
        if (directory := self._directories.get(os.path.normpath(entry))) is not None:
            return _Finder(self, directory)
        if shared.contains(entry) and not is_installed(f"{entry}/") and os.path.isdir(entry):
            return FileFinder(entry, *_LOADERS)
        raise ImportError("it is not a directory of the program")

    def find_spec(self, name: str, path: object = None, target: Any = None) -> ModuleSpec | None:
        """Find one of the program's modules. The host's own is used only if it has the same source."""
        if name not in self.index.imported and not (path is None and self._adopt(name)):
            return None
        later = sys.meta_path[sys.meta_path.index(self) + 1 :]  # an earlier finder may be the caller
        others = (finder for finder in later if not isinstance(finder, Code | _LateModules))
        own = next(filter(None, (finder.find_spec(name, None, target) for finder in others)), None)
        if own is not None and own.has_location and self._may_stand_in(name, own):
            return own
        sent = _Finder(self, self.index.imported[name][0]).find_spec(name, target)
        is_namespace = own is not None and not own.has_location and (sent is None or not sent.has_location)
        return own if is_namespace else sent

    def _adopt(self, name: str) -> bool:
        """Count an archived module as imported if the host's packages come before it on the import path."""
        last_installed = max((n for n, entry in enumerate(sys.path) if is_installed(f"{entry}/")), default=0)
        bases = [
            entry.removeprefix(self.unpacked) for entry in sys.path[last_installed:] if entry.startswith(self.unpacked)
        ]
        for base, file in itertools.product(bases, (f"{name}/__init__.py", f"{name}.py")):
            if name not in sys.stdlib_module_names and os.path.isfile(f"{self.unpacked}{base}/{file}"):
                self.index.imported[name] = base, [file]
                return True
        return False

    def _may_stand_in(self, name: str, spec: ModuleSpec) -> bool:
        origin = str(spec.origin)
        if isinstance(spec.loader, _Loader) or origin.startswith(self._cache + os.sep):
            return True  # a runtime environment has provided it
        if shared.contains(origin) and not is_installed(origin):
            return True
        base, names = self.index.imported[name]
        own_base = os.path.dirname(os.path.dirname(origin) if spec.submodule_search_locations else origin)
        sent_base = self.unpacked + base
        walked = (os.path.join(folder, file) for folder, _, files in os.walk(f"{sent_base}/{name}") for file in files)
        unimported = [os.path.relpath(path, sent_base) for path in walked if path.endswith(".py")]
        names = [*names, *(file for file in unimported if os.path.exists(os.path.join(own_base, file)))]
        return all(_read(os.path.join(own_base, file)) == _read(os.path.join(sent_base, file)) for file in names)


class _Finder:
    """Finds the modules in one of the program's directories."""

    def __init__(self, code: Code, directory: str) -> None:
        self._code, self._directory = code, directory
        self.path = shared.locate(directory)
        self._archived = code.unpacked + directory
        self._unsent = code.index.directories.get(directory, {})

    def find_spec(self, name: str, target: object = None) -> ModuleSpec | None:
        last = name.rpartition(".")[2]
        if os.path.isfile(f"{self._archived}/{last}/__init__.py"):
            return self._archived_spec(name, f"{last}/__init__.py", [os.path.join(self.path, last)], target)
        if (unsent := self._unsent.get(last)) and (spec := self._find_unsent(name, Unsent(*unsent))):
            return spec
        if os.path.isfile(f"{self._archived}/{last}.py"):
            return self._archived_spec(name, f"{last}.py", None, target)
        return _namespace_spec(name, self.path) if self._unsent.get(last, ()) is None else None

    def _archived_spec(self, name: str, file: str, locations: list[str] | None, target: object) -> ModuleSpec | None:
        path, archived = os.path.join(self.path, file), os.path.join(self._archived, file)
        base, files = self._code.index.imported.get(name.partition(".")[0], (os.sep, []))
        is_programs = target is None and os.path.relpath(os.path.join(self._directory, file), base) in files
        loader: SourceFileLoader = _Loader(name, path, archived)
        # Unless the program runs this very code, it may have been generated again since the archive was made.
        is_checked = not is_programs and shared.contains(path) and not shared.is_in_snapshot(self._directory)
        if is_checked and self._code.patiently(lambda: _read(path)) not in (None, _read(archived)):
            loader = _LiveLoader(name, path)
        return importlib.util.spec_from_file_location(
            name, loader.path, loader=loader, submodule_search_locations=locations
        )

    def _find_unsent(self, name: str, unsent: Unsent) -> ModuleSpec | None:
        if shared.contains(self.path):
            return _find_file(name, self.path)
        spec = _find_file(name, self.path) if self._code.is_trusted(self.path) else None
        if not unsent.is_source:
            return spec
        if spec and ((status := os.stat(str(spec.origin))).st_size, status.st_mtime_ns) == unsent[1:]:
            return spec
        raise RuntimeEnvError(  # not an ImportError, which a program may take for a missing option
            f"the module {name} was not sent to the host {os.uname().nodename}, because {self._directory} is not "
            "shared. Import it in the program before the first call, or move it to a shared directory"
        )

    def iter_modules(self, prefix: str = "") -> Iterator[tuple[str, bool]]:
        """For `pkgutil`, which gets the current modules of a shared directory."""
        import pkgutil

        finder = FileFinder(self.path if shared.contains(self.path) else self._archived)
        return pkgutil.iter_importer_modules(finder, prefix)  # type: ignore[attr-defined,no-any-return]


class _Loader(SourceFileLoader):
    """Loads a module from the archive, under the path of its original."""

    def __init__(self, name: str, path: str, archived: str) -> None:
        super().__init__(name, path)
        self._archived = archived

    def get_code(self, fullname: str) -> CodeType | None:
        _remember_source(self.path, self._archived)
        code = SourceFileLoader(fullname, self._archived).get_code(fullname)
        return code and _with_path(code, self.path)

    def get_data(self, path: str) -> bytes:
        return super().get_data(self._archived if path == self.path else path)


class _LiveLoader(SourceFileLoader):
    """Loads a module from a shared directory, and leaves no bytecode there."""

    def set_data(self, path: str, data: Any, *, _mode: int = 0o666) -> None:
        pass


_LOADERS: list[tuple[Any, list[str]]] = [
    (machinery.ExtensionFileLoader, machinery.EXTENSION_SUFFIXES),
    (_LiveLoader, machinery.SOURCE_SUFFIXES),
    (machinery.SourcelessFileLoader, machinery.BYTECODE_SUFFIXES),
]


class _LateModules:
    """The last finder of `sys.meta_path`, for modules that were created in a shared directory after the archive.

    Every optional import of a library gets here.
    """

    def __init__(self, code: Code) -> None:
        self._code = code

    def find_spec(self, name: str, path: Sequence[str] | None = None, target: object = None) -> ModuleSpec | None:
        finders = map(sys.path_importer_cache.get, sys.path if path is None else path)
        directories = [
            finder.path for finder in finders if isinstance(finder, _Finder) and shared.contains(finder.path)
        ]

        def search() -> ModuleSpec | None:
            files = filter(None, (_find_file(name, folder) for folder in directories))
            folders = (folder for folder in directories if os.path.isdir(f"{folder}/{name.rpartition('.')[2]}"))
            return next(itertools.chain(files, (_namespace_spec(name, folder) for folder in folders)), None)

        return self._code.patiently(search) if directories else None


def is_sent(module: ModuleType) -> bool:
    """Return whether a module was imported from the archive."""
    return isinstance(getattr(module, "__loader__", None), _Loader)


def _find_file(name: str, directory: str) -> ModuleSpec | None:
    stem = os.path.join(directory, name.rpartition(".")[2])
    for start, (loader, suffixes) in itertools.product((f"{stem}/__init__", stem), _LOADERS):
        for path in filter(os.path.isfile, (start + suffix for suffix in suffixes)):
            return importlib.util.spec_from_file_location(name, path, loader=loader(name, path))
    return None


def _namespace_spec(name: str, directory: str) -> ModuleSpec:
    spec = ModuleSpec(name, None)
    spec.submodule_search_locations = [os.path.join(directory, name.rpartition(".")[2])]
    return spec


def _with_path(code: CodeType, path: str) -> CodeType:
    constants: Any = (_with_path(value, path) if type(value) is CodeType else value for value in code.co_consts)
    return code.replace(co_filename=path, co_consts=tuple(constants))


def _remember_source(path: str, archived: str) -> None:
    """Let tracebacks, warnings and `inspect` show a file without opening its original."""
    with contextlib.suppress(SyntaxError, UnicodeError):
        source = importlib.util.decode_source(_read(archived) or b"")
        lines = [f"{line}\n" for line in source.removesuffix("\n").split("\n")]
        linecache.cache[path] = len(source), None, lines, path


def _read(path: str) -> bytes | None:
    with contextlib.suppress(OSError), open(path, "rb") as file:
        return file.read()
    return None
