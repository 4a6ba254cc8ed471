"""Announces to Tune which files the training function of a trial writes and reads back. See `Claims` for the purpose.

Nothing is redirected, because a lock or a log of all trials cannot be told from a file of one.
"""

import contextlib
import functools
import importlib
import os
import sys
import threading
import time
import zlib
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from zmesh import _system
from zmesh._api import internal
from zmesh._base import record_locks
from zmesh._base.files.local import files_below
from zmesh.tune._execution.claims import FLUSH, READ, REPORT, WRITE, Access, Place
from zmesh.tune._storage.file_systems import is_on_network

CLOCK_ERROR_S = 0.02  # the times of files come from a coarse clock
MAX_INPUTS = 100_000  # those that were read longest ago are forgotten
# Each access costs a round trip. Further files in a directory are announced only while that takes little of the time.
MAX_FILES_PER_DIRECTORY = 200
WAIT_BUDGET_S, WAIT_SHARE = 10.0, 0.05

# These open files without Python's audit events. {library: {function: its arguments -> (file, mode)}}
_NATIVE: dict[str, dict[str, Callable[..., tuple[Any, str]]]] = {
    "torch": {
        "save": lambda obj, f, *_, **__: (f, "w"),
        "jit.RecursiveScriptModule.save": lambda self, f, *_, **__: (f, "w"),
        "jit.ScriptModule.save": lambda self, f, *_, **__: (f, "w"),
        "jit.load": lambda f, *_, **__: (f, "r"),
    },
    "safetensors": {
        "serialize_file": lambda tensor_dict, filename, *_, **__: (filename, "w"),
        "safe_open.__init__": lambda self, filename, *_, **__: (filename, "r"),
    },
    "xgboost": {
        "Booster.save_model": lambda self, fname: (fname, "w"),
        "Booster.load_model": lambda self, fname: (fname, "r"),
    },
    "lightgbm": {
        "Booster.save_model": lambda self, filename, *_, **__: (filename, "w"),
        "Booster.__init__": lambda self, params=None, train_set=None, model_file=None, *_, **__: (model_file, "r"),
    },
    "h5py": {"File.__init__": lambda self, name, mode="r", *_, **__: (name, mode)},
}
_NOT_STORED = (os.devnull, *_system.KERNEL_DIRECTORIES)
_ZMESH = os.path.join(Path(__file__).parents[2], "")


class TrialFiles:
    """Watches the file accesses of the thread that creates it and of later ones, for the life of the process.

    Args:
        announce: Sends accesses to Tune, and returns once they are permitted.
        namespace: The globals of the training function.
    """

    def __init__(self, announce: Callable[[list[Access]], None], namespace: dict[str, Any]) -> None:
        self._announce, self._namespace = announce, namespace
        self._pid, self._thread = os.getpid(), threading.current_thread()
        # Those of the runtime, which deliver the announcements, and those that are in a method of this class.
        self._unwatched = {*threading.enumerate()} - {self._thread}
        self._waited_s = 0.0
        self._began_at = time.time() - CLOCK_ERROR_S
        self._directory = os.environ.get("TUNE_ORIG_WORKING_DIR", "")
        self._inputs: OrderedDict[str, None] = OrderedDict()  # read before they were written, so shared on purpose
        self._written: dict[str, object] = {}  # {path: its status when it was last permitted to be read}
        self._counts: Counter[str] = Counter()  # of `_written`, by directory
        self._temporary: set[str] = set()  # directories that no other trial knows
        self._has_open_writes = False
        self._unwrapped = {library: {**functions} for library, functions in _NATIVE.items()}
        for name in _NATIVE.keys() & sys.modules.keys():
            self._wrap(name)
        handlers: dict[str, Callable[..., None]] = {
            "open": self._on_open,
            "os.rename": self._on_rename,
            "os.mkdir": self._on_mkdir,
            "import": self._on_import,
            "tempfile.mkdtemp": self._on_mkdtemp,
        }

        def hook(event: str, arguments: tuple[Any, ...]) -> None:
            # The runtime may hold a lock that an announcement needs while it opens its own files.
            if event in handlers and self._is_watched() and not sys._getframe(1).f_code.co_filename.startswith(_ZMESH):
                with self._busy(), contextlib.suppress(OSError, ValueError):  # the access itself will fail
                    handlers[event](*arguments)

        sys.addaudithook(hook)

    def write(self, file: Any) -> None:
        """Announce that a path is about to be overwritten."""
        if self._is_watched():
            with self._busy():
                self._send(self._writes(_path_of(file)))

    def read(self, file: Any) -> None:
        """Return once it is safe to use the contents of a path."""
        if self._is_watched():
            with self._busy():
                self._read(_path_of(file))

    @contextlib.contextmanager
    def copying(self, directory: str) -> Iterator[None]:
        """Check a checkpoint's directory after the block has copied it."""
        if not self._is_watched():
            yield
            return
        with self._busy():
            try:
                yield
            finally:  # the copy may have failed because of another trial
                if not self._is_temporary(directory := os.path.abspath(directory)):
                    paths = [os.path.join(directory, name) for name in files_below(directory)]
                    files = [self._place(path) for path in paths if path in self._written or self._is_new(path)]
                    self._announce([(REPORT, self._place(directory), files), (FLUSH,)])
                    self._has_open_writes = False

    def flush(self) -> None:
        """Announce that the writes so far have ended."""
        if self._has_open_writes and self._is_watched():
            self._has_open_writes = False
            with self._busy():
                self._announce([(FLUSH,)])

    def _is_watched(self) -> bool:
        return os.getpid() == self._pid and threading.current_thread() not in self._unwatched

    @contextlib.contextmanager
    def _busy(self) -> Iterator[None]:
        self._unwatched.add(thread := threading.current_thread())
        try:
            yield
        finally:
            self._unwatched.discard(thread)

    def _on_open(self, file: Any, mode: str | None, flags: int) -> None:
        if flags & os.O_TRUNC:
            self._send(self._writes(_path_of(file)))
        elif not flags & (os.O_WRONLY | os.O_EXCL):
            self._read(_path_of(file))

    def _on_rename(self, source: Any, target: Any, *descriptors: int) -> None:
        source, target = _path_of(source), _path_of(target)
        self._read(source)
        names = [f"/{name}" for name in files_below(source)] if os.path.isdir(source) else [""]
        self._send([access for name in names for access in self._writes(target + name, source + name)])

    def _on_mkdir(self, path: Any, *details: int) -> None:
        self._inputs.pop(_path_of(path), None)  # `rmtree` opens a directory
        self._send(self._writes(_path_of(path)))

    def _on_mkdtemp(self, path: Any) -> None:
        self._temporary.add(_path_of(path))

    def _on_import(self, name: str, *details: Any) -> None:
        if self._unwrapped.get(library := name.partition(".")[0]):
            self._wrap(library)

    def _writes(self, path: str, contents: str = "") -> list[Access]:
        """Record a write, and return the access to announce, if any. `contents` is a file with what will be written."""
        if not path or path in self._inputs or path.startswith(_NOT_STORED) or self._is_temporary(path):
            return []
        if "__pycache__" in path:  # the runtime may import a module while it holds a lock
            return []
        if path not in self._written:
            self._counts[os.path.dirname(path)] += 1
            is_costly = self._waited_s > WAIT_BUDGET_S + WAIT_SHARE * (time.time() - self._began_at)
            if is_costly and self._counts[os.path.dirname(path)] > MAX_FILES_PER_DIRECTORY:
                return []
        self._written[path] = None
        checksum = _checksum(contents) if os.path.isfile(contents) else None
        return [(WRITE, self._place(path), checksum, threading.current_thread() is not self._thread)]

    def _send(self, writes: list[Access]) -> None:
        if writes:
            self._has_open_writes = True
            began = time.monotonic()
            self._announce(writes)
            self._waited_s += time.monotonic() - began

    def _read(self, path: str) -> None:
        if path not in self._written:
            self._inputs[path] = None
            if len(self._inputs) > MAX_INPUTS:
                self._inputs.popitem(last=False)
        elif not os.path.isdir(path) and ((status := _status(path)) is None or status != self._written[path]):
            self._announce([(READ, self._place(path))])
            self._written[path] = status

    def _is_new(self, path: str) -> bool:
        with contextlib.suppress(OSError):
            return path not in self._inputs and os.path.getmtime(path) >= self._began_at
        return False

    def _is_temporary(self, path: str) -> bool:
        return not self._temporary.isdisjoint([path, *map(str, Path(path).parents)])

    def _place(self, path: str) -> Place:
        path = os.path.realpath(path)
        is_in_project = bool(self._directory) and Path(path).is_relative_to(self._directory)
        return _disk(os.path.dirname(path), self._directory if is_in_project else ""), path

    def _wrap(self, library: str) -> None:
        """Import a library of `_NATIVE`, and make it announce its files."""
        try:
            module = importlib.import_module(library)
        except ImportError:
            return
        for function, access in [*self._unwrapped[library].items()]:
            *parents, name = function.split(".")
            with contextlib.suppress(KeyError, AttributeError, TypeError):  # it is still being imported, or immutable
                owner = functools.reduce(lambda parent, child: vars(parent)[child], parents, module)
                wrapper = self._announcing(original := getattr(owner, name), access)
                del self._unwrapped[library][function]
                setattr(owner, name, wrapper)
                modules = [other for key, other in [*sys.modules.items()] if key.partition(".")[0] == library]
                for namespace in self._namespace, *(getattr(other, "__dict__", {}) for other in modules):
                    if namespace.get(name) is original:
                        namespace[name] = wrapper

    def _announcing(self, original: Callable[..., Any], access: Callable[..., tuple[Any, str]]) -> Callable[..., Any]:
        @functools.wraps(original)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            with contextlib.suppress(TypeError, ValueError):  # the function will refuse these arguments
                file, mode = access(*args, **kwargs)
                (self.write if mode == "w" else self.read)(file)
            return None if original is object.__init__ else original(*args, **kwargs)

        return wrapper


@functools.lru_cache(maxsize=1024)
def _disk(directory: str, project: str) -> str:
    """Return a text that is the same for processes that see the same files in a directory.

    Args:
        project: The program's directory if it contains that one. Several containers may have mounted it.
    """
    if internal.is_shared(directory) or is_on_network(directory):
        return ""
    with contextlib.suppress(OSError):
        status = os.stat(project)
        return f"{_system.boot_id()} {status.st_dev} {status.st_ino}"
    return _system.file_view_id()


def _path_of(file: Any) -> str:
    """Return an absolute path, or "" for a descriptor or a file object."""
    return os.path.abspath(os.fsdecode(file)) if isinstance(file, str | bytes | os.PathLike) else ""


def _status(path: str) -> tuple[int, int, int] | None:
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_ino, status.st_ctime_ns, status.st_size


def _checksum(path: str) -> int:
    checksum = 0
    with record_locks.reading(path) as file:
        while chunk := file.read(2**20):
            checksum = zlib.crc32(chunk, checksum)
    return checksum
