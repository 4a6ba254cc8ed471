"""Calls whose results are kept: each is found in a folder, or made and written there.

The program names a call by digests of its function and arguments, and looks for the result before it submits anything.
A ref that such a call made counts by the name of that call, so its value need not be read. Other refs count by their
value: of what is not there yet, the worker makes the digest when the call runs.
"""

import functools
import inspect
import logging
import re
import uuid
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from zmesh.core.records import Task
from zmesh.exceptions import ConfigError, LocalProtocolError, MeshError, SerializationError
from zmesh.memo.folder import Folder
from zmesh.memo.keys import keys_of
from zmesh.object_ref import ObjectRef
from zmesh.runtime.values import serialization
from zmesh.runtime.values.edits import Excerpt
from zmesh.wire.messages import PENDING

if TYPE_CHECKING:
    from zmesh.runtime.session.session import Session

MARK = ".zmesh-memo"  # a file by which the folder is known
_KNOWN_MAX = 10_000  # digests of values of refs that a process remembers
_FUNCTION = "function"  # the name of its digest among those of the arguments, which begin with =

_PLAIN = (bool, int, float, str, type(None))  # they stand for themselves, which takes a hundredth of the time

_log = logging.getLogger("zmesh.memo")
_values: dict[bytes, str] = {}  # {ObjectID: digest of the value}


class _Unknown(MeshError):
    """A ref inside an argument has no value yet."""


class KeptRef(ObjectRef[Any]):
    """The ref of a call whose result is kept. If the result was found, its file is read when the value is needed.

    Args:
        call: the name of the call, which is the same in each run; "" if this process does not know it.
        make: returns a ref of the value.
    """

    __slots__ = ("_made", "_make", "call")

    def __init__(self, session: "Session", call: str, make: Callable[[], ObjectRef[Any]]) -> None:
        self._session = session
        self.call = call
        self._make = make
        self._made: list[ObjectRef[Any]] = []  # of two threads that need the value at once, the first one's counts

    def __getattr__(self, name: str) -> Any:
        """Find the value. Python calls this as long as `_entry` is not set."""
        if name != "_entry":
            raise AttributeError(name)
        if not self._made:
            self._made.append(self._make())
        self._entry = self._made[0]._entry
        return self._entry

    def __del__(self) -> None:
        """Do nothing: the ref that was made is counted, and this one is not."""


class Memo:
    """A function whose results are kept. It travels to workers, which call it instead of the function.

    Args:
        version: counts as a part of the function: another one makes all results anew.

    Raises:
        ConfigError: the folder cannot be used, or joblib is not installed.
    """

    def __init__(self, function: Callable[..., Any], path: str, version: Any) -> None:
        functools.update_wrapper(self, function)  # for logs and errors
        self._function = function
        self._version = version
        self._folder = Folder(path)
        self._mark = mark_of(self._folder)
        module, name = (getattr(function, one, "") for one in ("__module__", "__qualname__"))
        self._place = re.sub(r"[^\w.-]+", "-", f"{module}.{name or type(function).__name__}")[-100:].lstrip(".-")
        self._checked = False
        self._failed = False  # to keep a result in this process, which is said once
        self._code = ""
        self._excerpt: Excerpt | None = None  # notices that what the function refers to has changed since
        self._signature: inspect.Signature | None = None

    def __getstate__(self) -> dict[str, Any]:
        return self.__dict__ | {"_checked": False, "_excerpt": None, "_signature": None}

    # In the program.

    def call(
        self, session: "Session", args: tuple[Any, ...], kwargs: dict[str, Any], submit: Callable[..., ObjectRef[Any]]
    ) -> KeptRef:
        """Return the ref of a call: of its kept result, or of a task that makes it.

        Args:
            submit: submits a task that calls this object.
        """
        names = self._names(args, kwargs)
        digests = {name: _digest_or_none(value) for name, value in names.items()}
        known = self.known() | {name: found for name, found in digests.items() if found is not None}
        file = self._file(known) if None not in digests.values() else ""
        run = functools.partial(submit, file or known, *args, **kwargs)
        if file and self._folder.has(file):
            return KeptRef(session, file, lambda: self._found(session, file, run))
        ref = run()
        return KeptRef(session, file, lambda: ref)

    def known(self) -> dict[str, str]:
        """Return the digest of the function with all to which it refers, which may change from call to call."""
        if self._excerpt is None or self._excerpt.outdated():
            self._excerpt = Excerpt()
            serialization.dumps_function(self._function, excerpt=self._excerpt)
            self._code = _digest((self._function, self._version), _of_ref_anywhere)
        return {_FUNCTION: self._code}

    def of_items(self) -> Callable[..., Any]:
        """Return the function for `map`: its results are found and kept one by one, in the workers."""
        return functools.wraps(self._function)(functools.partial(self, self.known()))

    def _found(self, session: "Session", file: str, run: Callable[[], ObjectRef[Any]]) -> ObjectRef[Any]:
        """Read a result. If it was removed since, or cannot be read, it is made again."""
        found = self._read(file)
        return run() if found is None else session.values.put(found[0])

    # In a worker, or wherever the function is called.

    def __call__(self, known: dict[str, str] | str, /, *args: Any, **kwargs: Any) -> Any:
        """Return the kept result of the function, or call it and keep what it returns.

        Args:
            known: the name of the call, or the digests from which it is made: that of the function, and those of some
                arguments.
        """
        self._check()
        if isinstance(known, str):
            file = known
        else:
            values = self._names(args, kwargs)
            late = {name: _digest(value, _of_ref_anywhere) for name, value in values.items() if name not in known}
            file = self._file(known | late)
        found = self._read(file) if self._folder.has(file) else None
        if found is not None:
            return found[0]
        value = self._function(*args, **kwargs)
        try:
            self._folder.write(file, value)
        except OSError as error:
            if not self._failed:
                _log.warning("results of %s are not kept: %s: %s", self._place, self._folder, error)
            self._failed = True
        return value

    def _check(self) -> None:
        if not (self._checked or self._folder.is_url) and self._folder.read_bytes(MARK) != self._mark:
            raise ConfigError(
                f"memo= needs a folder that all hosts reach, and {self._folder.path} is another one or missing on the "
                "host of this worker: use a shared folder or a URL"
            )
        self._checked = True

    # Both.

    def _names(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
        """Return {name of a parameter: value}, so that a call counts the same however its arguments are written."""
        try:
            if self._signature is None:
                self._signature = inspect.signature(self._function)
            bound = self._signature.bind(*args, **kwargs)
        except (TypeError, ValueError):  # a function in C without a signature
            return {f"={name}": value for name, value in [*enumerate(args), *kwargs.items()]}
        bound.apply_defaults()
        return {f"={name}": value for name, value in bound.arguments.items()}

    def _file(self, digests: dict[str, str]) -> str:
        current, former = (f"{self._place}/{key}" for key in keys_of(digests))
        return former if former != current and self._folder.has(former) else current

    def _read(self, file: str) -> tuple[Any] | None:
        try:
            return self._folder.read(file)
        except ConfigError:  # it has a newer format, and must not be overwritten
            raise
        except (AttributeError, ImportError, TypeError, ValueError) as error:  # a class that has changed since
            _log.warning("a kept result of %s cannot be read, and is made again: %r", self._place, error)
            return None


def mark_of(folder: Folder, *, make: bool = True) -> bytearray | None:
    """Return the content of the mark in a folder: one by chance. Without `make`, None if it has none.

    Raises:
        ConfigError: the folder cannot be written.
    """
    mark = folder.read_bytes(MARK)
    if mark is None and make:
        try:
            folder.write_bytes(MARK, [uuid.uuid4().hex.encode()], replace=False)
        except OSError as error:
            raise ConfigError(f"memo= cannot write to {folder}: {error}") from error
        mark = folder.read_bytes(MARK)  # another program may have begun at the same time
    return mark


def _digest(value: Any, of_ref: Callable[[ObjectRef[Any]], str]) -> str:
    """Return a text that stands for a value."""
    if type(value) in _PLAIN:
        return f"{type(value).__name__} {value!r}"
    if isinstance(value, ObjectRef):
        return of_ref(value)
    try:
        from zmesh.memo.digests import digest
    except ImportError as error:
        raise ConfigError(f"memo= needs joblib: pip install joblib ({error})") from error
    try:
        return digest(value, of_ref)
    except Exception as error:
        if isinstance(error, MeshError) and not isinstance(error, LocalProtocolError):
            raise  # of a ref whose value is needed
        handle = "it holds the handle of an actor, which ends with its program"
        why = handle if isinstance(error, LocalProtocolError) else error
        raise SerializationError(
            f"memo= cannot tell by its value whether {type(value).__name__} was an argument before: {why}", ""
        ) from error


def _digest_or_none(value: Any) -> str | None:
    """Return the digest of an argument, None if a ref in it has no value yet."""
    try:
        return _digest(value, _of_ref_here)
    except _Unknown:
        return None


def _of_ref_here(ref: ObjectRef[Any]) -> str:
    """Return what stands for a ref in the process that submits a call, which must not wait.

    A task counts as unknown also when it is over: else a digest would depend on when it was made.
    """
    if isinstance(ref, KeptRef) and ref.call:
        return ref.call
    if isinstance(ref._entry, Task) or ref._entry.status == PENDING:
        raise _Unknown
    return _of_ref_anywhere(ref)


def _of_ref_anywhere(ref: ObjectRef[Any]) -> str:
    """Return the digest of the value of a ref. Waits for it."""
    name = ref.binary()
    known = _values.get(name)
    if known is None:
        from zmesh import api

        while len(_values) >= _KNOWN_MAX:
            _values.pop(next(iter(_values)), None)
        known = _values[name] = _digest(api.get(ref), _of_ref_anywhere)
    return known
