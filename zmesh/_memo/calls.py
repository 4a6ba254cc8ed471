"""Memoized calls: each result is either loaded from the cache folder, or computed and written there.

The program derives a call's key from the digests of its function and arguments, and checks the cache before submitting
a task. A ref returned by a memoized call is identified by that call's key, so its value need not be read. Other refs
are identified by their value; if that is not ready yet, the worker computes its digest when the call runs.

A worker imports the program's modules itself, so their variables or even their code may differ there. It therefore
checks what the key has assumed, and stores the result under a key of its own if that does not hold.
"""

import contextlib
import functools
import inspect
import re
import uuid
import weakref
from collections.abc import Callable, Mapping
from time import monotonic
from typing import TYPE_CHECKING, Any, NamedTuple

from zmesh._base.bounded import BoundedDict
from zmesh._base.functions import signature_of
from zmesh._base.log import warn
from zmesh._core.records import Task
from zmesh._memo.folder import Folder
from zmesh._memo.keys import files_of, have_changed, imported_by, key_of
from zmesh._runtime.session.class_updates import ANY_VERSION
from zmesh._runtime.session.object_ref import ANY_CLASS, ObjectRef
from zmesh._runtime.share.worker import shared
from zmesh._runtime.values import serialization
from zmesh._runtime.values.change_detection import CapturedGlobals
from zmesh._runtime.values.state import CLASSES, ClassVersions
from zmesh._wire.messages import PENDING
from zmesh.exceptions import ConfigError, LocalProtocolError, MeshError, SerializationError

if TYPE_CHECKING:
    from zmesh._runtime.session.session import Session

MARKER_FILE = ".zmesh-memo"  # identifies a cache folder
_CACHED_DIGESTS_MAX = 10_000  # maximum number of ref digests that a process caches
_CACHED_CODES_MAX = 100
_FUNCTION = "function"  # the key of the function's digest; those of arguments start with =

_PLAIN = (bool, int, float, str, type(None))  # their repr is their digest, which is 100 times faster

# {ObjectID and class digests: digest of the value} for each session. In local mode, all sessions use the same IDs.
_ref_digests: "weakref.WeakKeyDictionary[object, dict[bytes, str]]" = weakref.WeakKeyDictionary()
# {(id() of a function or class, its digest in the program): (that function or class, its digest here)}. Later changes,
# as by a function that fills a cache in its module, do not count.
_first_digests: BoundedDict[tuple[int, str], tuple[Any, str]] = BoundedDict(_CACHED_CODES_MAX)


class _Request(NamedTuple):
    """What the program knows about the key of a call.

    Attributes:
        known: The key, or the digests so far: those of the function and of some arguments.
        code: The keys of the function's `Digest.imported`, if it uses modules which a worker imports itself.
        imported: The `Digest.imported` of the arguments.
        sources: The folders and keys of the calls behind the arguments, if they might be stored under other keys.
    """

    known: dict[str, str] | str
    code: str = ""
    imported: Mapping[str, Any] = {}
    sources: tuple[tuple[Folder, str], ...] = ()


class _PendingRefError(MeshError):
    """A ref inside an argument has no value yet."""


class MemoizedRef(ObjectRef[Any]):
    """The ref of a memoized call. On a cache hit, the file is not read until the value is needed.

    Args:
        call: The call's key, which is the same in every run, or "" if this process cannot compute it.
        versions: The versions of the script's classes that the call used. `call` is valid while they are current.
        resolve: Returns a regular ref to the value.

    Attributes:
        source: The folder and `call`, if the worker might store the value under another key.
    """

    __slots__ = ("_resolve", "_resolved", "call", "source", "versions")

    def __init__(
        self, session: "Session", call: str, versions: ClassVersions, resolve: Callable[[], ObjectRef[Any]]
    ) -> None:
        self._session = session
        self._classes = dict.fromkeys(versions, ANY_VERSION) | ({} if call else ANY_CLASS)
        self.call = call
        self.source: tuple[Folder, str] | None = None
        self.versions = versions
        self._resolve = resolve
        self._resolved: list[ObjectRef[Any]] = []  # if two threads resolve it at once, the first wins

    def __getattr__(self, name: str) -> Any:
        """Resolve the ref on first use. Python calls this only while `_entry` is unset."""
        if name != "_entry":
            raise AttributeError(name)
        if not self._resolved:
            self._resolved.append(self._resolve())
        self._entry = self._resolved[0]._entry
        return self._entry

    def __del__(self) -> None:
        """Do nothing: the reference is counted by the resolved ref, not by this one."""


class Memo:
    """Wraps a function to cache its results. It is sent to workers, which call it instead of the function.

    Args:
        version: Part of every cache key, so changing it invalidates all results.

    Raises:
        ConfigError: The folder is unusable.
    """

    def __init__(self, function: Callable[..., Any], path: str, version: Any) -> None:
        functools.update_wrapper(self, function)  # for logs and errors
        self._function = function
        self._versioned = function, version
        self._folder = Folder(path)
        self._mark = read_marker(self._folder)
        module, name = (getattr(function, one, "") for one in ("__module__", "__qualname__"))
        self._place = re.sub(r"[^\w.-]+", "-", f"{module}.{name or type(function).__name__}")[-100:].lstrip(".-")
        self._checked = False
        self._code = ""
        self._classes = b""  # the `_class_digests` of the refs that the function uses
        self._excerpt: CapturedGlobals | None = None  # detects changes in the globals that the function uses
        self._signature: inspect.Signature | None = None

    def __getstate__(self) -> dict[str, Any]:
        return self.__dict__ | {"_checked": False, "_excerpt": None, "_signature": None}

    # In the program.

    def call(
        self, session: "Session", args: tuple[Any, ...], kwargs: dict[str, Any], submit: Callable[..., ObjectRef[Any]]
    ) -> MemoizedRef:
        """Return a ref to the cached result of a call, or to a task that computes it.

        Args:
            submit: Submits a task that calls this object.
        """
        names = self._names(args, kwargs)
        refs: list[Any] = []
        classes: list[type[Any]] = []
        digests = {name: _digest_or_none(value, refs, classes) for name, value in names.items()}
        known = self.function_digest() | {name: found for name, found in digests.items() if found is not None}
        file = self._locate(known) if None not in digests.values() else ""
        imported = {found: code for digest in digests.values() for found, code in imported_by(digest).items()}
        sources = tuple(ref.source for ref in refs if isinstance(ref, MemoizedRef) and ref.source)
        run = functools.partial(
            submit, _Request(file or known, self._code_to_check(), imported, sources), *args, **kwargs
        )
        assert self._excerpt is not None
        versions = session.values.classes.sent.current(dict.fromkeys(classes + self._excerpt.classes))
        versions |= _class_versions(refs + self._excerpt.refs)
        if file and self._folder.has(file):
            return MemoizedRef(session, file, versions, lambda: self._load_or_run(session, file, run))
        ref = run()
        memoized = MemoizedRef(session, file, versions, lambda: ref)
        if file and (self._code_to_check() or imported or sources):
            memoized.source = self._folder, file
        return memoized

    def function_digest(self) -> dict[str, str]:
        """Return the digest of the function and everything it refers to, which may change between calls."""
        if (
            self._excerpt is None
            or self._excerpt.outdated(exactly=True)
            or _class_digests(self._excerpt.refs) != self._classes
            or have_changed(files_of(self._code))
        ):
            self._excerpt = CapturedGlobals()
            _, self._excerpt.refs = serialization.dumps_function(self._function, captured=self._excerpt)
            self._classes = _class_digests(self._excerpt.refs)
            self._code = _digest(self._versioned, _ref_digest)
        return {_FUNCTION: self._code}

    def _code_to_check(self) -> str:
        return " ".join(imported_by(self._code))

    def for_map(self) -> Callable[..., Any]:
        """Return a callable for `map`, which looks up and caches each item's result in the worker."""
        return functools.wraps(self._function)(
            functools.partial(self, _Request(self.function_digest(), self._code_to_check()))
        )

    def _load_or_run(self, session: "Session", file: str, run: Callable[[], ObjectRef[Any]]) -> ObjectRef[Any]:
        """Load a cached result. If it has been removed or cannot be read, recompute it."""
        found = self._read(file)
        return run() if found is None else session.values.put(found[0])

    # In a worker, or wherever the function is called.

    def __call__(self, request: _Request, /, *args: Any, **kwargs: Any) -> Any:
        """Return the cached result, or call the function and cache what it returns."""
        self._check()
        if isinstance(request.known, str):
            file = request.known
        else:
            values = self._names(args, kwargs)
            late = {name: _digest(value, _ref_digest) for name, value in values.items() if name not in request.known}
            file = self._locate(request.known | late)
        if differences := self._differences(request, args, kwargs):
            file = self._locate(differences | {"key": file})
        found = self._read(file) if self._folder.has(file) else None
        if found is not None:
            return found[0]
        started_s = monotonic()
        value = self._function(*args, **kwargs)
        shared.finish_task(started_s, is_over=False)  # a result that this rejects must not be cached
        if shared.view.moved:  # a later program would not know this host's paths
            value = serialization.with_program_paths(value, shared.prefixes())
        try:
            self._folder.write(file, value)
            shared.before_submission()  # which raises the error of a write that has not been waited for
        except OSError as error:
            shared.dismiss_errors()
            warn(
                "memo.not_saved",
                f"cannot cache the results of {self._place} in {self._folder}: {error}",
                key=self._place,
            )
        return value

    def _differences(self, request: _Request, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, str]:
        """Return the digests of whatever is not as the program's key assumes."""
        differences, codes = {}, dict(request.imported)
        if request.code:
            codes[request.code] = self._versioned
        for expected, code in codes.items():
            if (found := _first_digest(code, expected)) != expected:
                differences[expected] = found
        if not all(folder.has(file) for folder, file in request.sources):
            values = {name: _digest(value, _ref_digest) for name, value in self._names(args, kwargs).items()}
            if not all(folder.has(file) for folder, file in request.sources):  # hashing has waited for those calls
                differences |= values
        return differences

    def _check(self) -> None:
        if not self._checked and shared.is_in_snapshot(self._folder.original):
            raise ConfigError(
                f"memo= cannot use {self._folder.original}, because this worker has a read-only snapshot of the "
                "program's files, as on a host without FUSE. Use a URL, or a folder on a network file system"
            )
        if not (self._checked or self._folder.is_url) and self._folder.read_bytes(MARKER_FILE) != self._mark:
            raise ConfigError(
                f"memo= requires a folder that all hosts share, but on this worker's host {self._folder.path} is "
                "missing or is a different folder: add it to ZMESH_SHARE, or use a shared folder or a URL"
            )
        self._checked = True

    # Both.

    def _names(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
        """Return {parameter name: value}, so that positional and keyword forms of a call have the same key."""
        try:
            if self._signature is None:
                self._signature = signature_of(self._function)
            bound = self._signature.bind(*args, **kwargs)
        except TypeError, ValueError:  # a function in C without a signature
            return {f"={name}": value for name, value in [*enumerate(args), *kwargs.items()]}
        bound.apply_defaults()
        return {f"={name}": value for name, value in bound.arguments.items()}

    def _locate(self, digests: dict[str, str]) -> str:
        """Return the file that has or will have a call's result. Its name identifies the call in the keys of others."""
        return f"{self._place}/{key_of(digests)}"

    def _read(self, file: str) -> tuple[Any] | None:
        try:
            return self._folder.read(file)
        except ConfigError:  # it has a newer format, and must not be overwritten
            raise
        except (AttributeError, ImportError, TypeError, ValueError) as error:  # a class that has changed since
            warn(
                "memo.unreadable_result",
                f"a cached result of {self._place} cannot be read and will be recomputed: {error!r}",
                key=self._place,
            )
            return None


def read_marker(folder: Folder, *, create: bool = True) -> bytearray | None:
    """Return the random ID in a folder's marker file, creating the file if `create` is set. None if it is missing.

    Raises:
        ConfigError: The folder is not writable.
    """
    mark = folder.read_bytes(MARKER_FILE)
    if mark is None and create:
        try:
            folder.write_bytes(MARKER_FILE, [uuid.uuid4().hex.encode()], replace=False)
        except OSError as error:
            raise ConfigError(f"memo= cannot write to {folder}: {error}") from error
        mark = folder.read_bytes(MARKER_FILE)  # another program may have begun at the same time
    return mark


def _digest(value: Any, of_ref: Callable[[ObjectRef[Any]], str], classes: list[type[Any]] | None = None) -> str:
    """Return a string that identifies a value. See `digests.digest`."""
    if type(value) in _PLAIN:
        return f"{type(value).__name__} {value!r}"
    if isinstance(value, ObjectRef):
        return of_ref(value)
    from zmesh._memo.digests import digest

    try:
        return digest(value, of_ref, classes)
    except Exception as error:
        if isinstance(error, MeshError) and not isinstance(error, LocalProtocolError):
            raise  # of a ref whose value is needed
        handle = "it contains an actor handle, which is valid only while its program runs"
        why = handle if isinstance(error, LocalProtocolError) else error
        raise SerializationError(
            f"memo= cannot compute a cache key for an argument of type {type(value).__name__}: {why}", ""
        ) from error


def digests_of(values: dict[str, Any]) -> dict[str, str]:
    """Return a digest of each value that is the same in every run. Locks and the like count only by their type."""
    from zmesh._api import functions as api
    from zmesh._memo.digests import of_variables

    return of_variables(values, lambda ref: digests_of({"": api.get(ref)})[""])


def _first_digest(code: Any, expected: str) -> str:
    """Return the digest that a function or class had when this process first saw the version `expected`."""
    key = id(code), expected
    if key not in _first_digests:
        from zmesh._memo.digests import as_loaded

        _first_digests[key] = code, as_loaded(code, _ref_digest)
    return _first_digests[key][1]


def _digest_or_none(value: Any, refs: list[Any], classes: list[type[Any]]) -> str | None:
    """Return the digest of an argument, or None if a ref in it has no value yet. Collect its refs and classes."""

    def of_ref(ref: ObjectRef[Any]) -> str:
        refs.append(ref)
        return _ref_digest_nowait(ref)

    try:
        return _digest(value, of_ref, classes)
    except _PendingRefError:
        return None


def _ref_digest_nowait(ref: ObjectRef[Any]) -> str:
    """Return the digest of a ref in the submitting process, which should not block.

    A task's ref counts as pending even after the task has finished. Otherwise the digest would depend on timing.
    """
    if isinstance(ref, MemoizedRef) and ref.call:
        if _class_versions([ref]) != ref.versions and _holds_classes(ref):
            raise _PendingRefError
        return ref.call
    if isinstance(ref._entry, Task) or ref._entry.status == PENDING:
        raise _PendingRefError
    return _ref_digest(ref)


def _holds_classes(ref: MemoizedRef) -> bool:
    """Return whether a result contains a class of the script. Waits for it, so that no key depends on timing."""
    from zmesh._api import functions as api

    found: list[type[Any]] = []
    with contextlib.suppress(Exception):  # the call that receives the ref will fail in the same way
        serialization.pack(api.get(ref), found=found)
    if any(cls in CLASSES.identities for cls in found):
        return True
    ref.versions = ref._classes = {}
    return False


def _class_versions(refs: list[Any]) -> ClassVersions:
    """Return the current versions of the script's classes that these objects may contain."""
    refs = [ref for ref in refs if isinstance(ref, ObjectRef)]
    recorded = [ref.versions if isinstance(ref, MemoizedRef) and ref.call else ref._classes for ref in refs]
    return refs[0]._session.values.classes.sent.latest(recorded) if refs else {}


def _class_digests(refs: list[Any]) -> bytes:
    """Return bytes that change whenever one of the script's classes in these objects does."""
    return b"".join(_class_versions(refs).values())


def _ref_digest(ref: ObjectRef[Any]) -> str:
    """Return the digest of a ref's value, waiting for it if necessary."""
    from zmesh._api import functions as api

    if ref._session.values.classes.attached(ref._entry):  # the value has newer classes than those stored with it
        return _digest(api.get(ref), _ref_digest)
    digests = _ref_digests.setdefault(ref._session, BoundedDict(_CACHED_DIGESTS_MAX))
    name = ref.binary() + _class_digests([ref])
    known = digests.get(name)
    if known is None or have_changed(files_of(known)):
        known = digests[name] = _digest(api.get(ref), _ref_digest)
    return known
