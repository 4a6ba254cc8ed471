"""Explains a missing file or manager in a task that runs on another host than its program."""

import contextlib
import os
import re
import traceback
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from zmesh._base.files import aws
from zmesh._options import archives
from zmesh._options.limits import SHARE_ADVICE
from zmesh._runtime.files import copies
from zmesh._runtime.files.sending import selection
from zmesh._runtime.program.files import is_below
from zmesh._runtime.share.worker import shared
from zmesh.exceptions import TaskError

_BEGINNING = "The task ran on the host "
_WORKING_DIR = 'zmesh.init(runtime_env={"working_dir": "."})'
_OTHER_WAYS = "pass its contents as an argument, or keep it on a file system that all hosts share"
_DETACHED = (
    "Detached actors and Serve outlive the program, so they get a copy instead of the directories of ZMESH_SHARE"
)
_PARTLY_SHARED = "Add the directories of the file, of the script and of its start to ZMESH_SHARE"
_AUTHENTICATION = (
    "zmesh: tasks and actors do not get the key of the program's multiprocessing.Manager(); the workers of "
    "zmesh.Executor and Pool do. Use one of those, zmesh.util.queue.Queue, or an actor"
)
_MANAGER = (
    "It cannot connect to the multiprocessing manager behind a proxy: a Manager() serves only its own host. Use "
    "zmesh.util.queue.Queue, or keep the shared state in an actor"
)
_LIMIT = f"{selection.BESIDE_BYTES_MAX >> 20} MiB in {selection.BESIDE_FILES_MAX:,} files"
_REASONS = {
    selection.HIDDEN: f"it is hidden. {_WORKING_DIR} sends hidden files too",
    selection.IGNORED: (
        "it is ignored: .gitignore or a similar file lists it, or it is named like a virtual environment. To send it, "
        "write a .zmeshignore that does not list it, which replaces .gitignore"
    ),
    selection.TOO_LARGE: (
        f"the directory exceeds the limit of {_LIMIT}. {_WORKING_DIR} sends up to "
        f"{archives.PACKAGE_BYTES_MAX >> 20} MiB"
    ),
    selection.NOT_A_PROJECT: (
        "only imported modules are sent from a home directory or one that all users can write to. Move the program to "
        f"a directory of its own, or use {_WORKING_DIR}"
    ),
    selection.UNREADABLE: "the program could not read it, or an ignore file. Check their permissions and contents",
}
# How NumPy, h5py, Arrow, Polars and others name the file if they do not set `filename`.
_NAMED = (r"(.+) not found\.$", r".*?['\"]([^'\"]+)['\"]", r".*\(os error 2\): (.+)", r"(?:.*: )?(\S+)$")


class Place(NamedTuple):
    """Where a worker runs tasks, if not on the program's host."""

    root: str = ""  # the program's directory
    copy: str = ""  # its copy, or that of the `working_dir`; "" if this host has the directory
    omitted: Mapping[str, str] | None = None  # see `selection.Selection`; None if the driver does not tell
    incomplete: Sequence[str] = ()  # the directories and patterns whose files the copy lacks


place: Place | None = None  # of this process
_missed: list[str] = []  # the last path that a task has looked for in vain because it is large or ignored


def looked_for(path: str) -> None:
    """Record that a path is missing. A loader may go on to ask a hub for a model of that name, and fail there."""
    if _was_left_out(path):
        _missed[:] = [path]


def _was_left_out(path: str) -> bool:
    if place is None or not (place.omitted and place.copy and is_below(path, place.copy)):
        return False
    _, reason = selection.why_omitted(os.path.relpath(path, place.copy), place.omitted)
    return reason in (selection.TOO_LARGE, selection.IGNORED, selection.NOT_A_PROJECT)


def _add_indirect_note(error: BaseException, place: Place) -> None:
    """Explain an error that names no file, but follows from credentials or a file that were not sent."""
    if isinstance(error, TaskError):
        return
    with contextlib.suppress(Exception):  # formatting an exception runs user code
        reason = aws.explain(error)
        if not reason and _missed and not os.path.exists(path := _missed.pop()):
            name = os.path.relpath(path, place.copy)
            reason = f"Its worker had looked for {name}. {_explain(FileNotFoundError(0, '', path), place, [])}"
        if not reason and isinstance(error, OSError | RuntimeError):  # compiled code names the path only in its message
            paths = re.findall(r"""[\w.-]*/[\w./-]*|(?:(?<=['"])|(?<=directory ))[\w.-]+""", str(error)[:4096])
            reason = next(filter(None, (_how_to_create(path, place) for path in paths)), "")
        if reason and not any(str(note).startswith(_BEGINNING) for note in getattr(error, "__notes__", ())):
            error.add_note(f"{_BEGINNING}{os.uname().nodename}, not on the program's own. {reason}")


def add_note(error: BaseException) -> None:
    """If an exception is about a file or manager that this host lacks, add a note with the reason and the remedy."""
    _add_note(error)
    shared.explain(error)


def _add_note(error: BaseException) -> None:
    if type(error).__module__ == "multiprocessing.context" and type(error).__name__ == "AuthenticationError":
        error.add_note(_AUTHENTICATION)
    cause: BaseException | None = error
    if not isinstance(error, FileNotFoundError | ConnectionRefusedError) and error.__suppress_context__:
        cause = error.__cause__ or error.__context__  # a library has replaced it with an error of its own
    if place is not None and not (isinstance(cause, FileNotFoundError) and _file_name(cause)):
        _add_indirect_note(error, place)
    _missed.clear()
    if place is None or not isinstance(cause, FileNotFoundError | ConnectionRefusedError):
        return
    modules = [frame.f_globals.get("__name__") for frame, _ in traceback.walk_tb(cause.__traceback__)]
    is_manager = "multiprocessing.managers" in modules and modules[-1] == "multiprocessing.connection"
    if isinstance(cause, TaskError) or not (is_manager or isinstance(cause, FileNotFoundError)):
        return
    # `add_note` fails on an exception with frozen attributes, and `abspath` if the directory has been deleted.
    with contextlib.suppress(AttributeError, OSError, ValueError):
        if not any(str(note).startswith(_BEGINNING) for note in getattr(error, "__notes__", ())):
            reason = _MANAGER if is_manager else _explain(cause, place, modules)
            if reason:
                error.add_note(f"{_BEGINNING}{os.uname().nodename}, not on the program's own. {reason}")


def _explain(error: OSError, place: Place, modules: list[str | None]) -> str:
    name = _file_name(error)
    if modules[-1:] == ["subprocess"] and os.sep not in name:
        return f"If {name} is a command, install it there, on the PATH of the node"
    path = os.path.abspath(name)
    if shared.share is not None and shared.contains(os.path.realpath(path)):
        return ""  # the program lacks it too
    if shared.share is not None and (not place.copy or shared.locate(path) != path):
        return shared.why_missing(path)
    advice = _DETACHED if shared.is_detached else _PARTLY_SHARED if shared.share else SHARE_ADVICE
    return f"{_why_not_sent(name, path, place)}. {advice}"


def _why_not_sent(name: str, path: str, place: Place) -> str:
    if name and place.copy and is_below(path, place.copy):
        return _why_not_in_copy(os.path.relpath(path, place.copy), place)
    if name and not os.path.isabs(name) and _is_substitute(cwd := os.getcwd(), place):
        return (
            f"The files of the program's working directory, {copies.read_record(cwd).root}, are not sent, only those "
            f"of {place.root}. To read {name}, start the program in a directory that contains both it and the script, "
            f"{_OTHER_WAYS}. To write it, first create its directory in the task"
        )
    if name and place.copy and not (os.path.isabs(name) or is_below(os.getcwd(), place.copy)):
        return f"The task or a library had changed its working directory to {os.getcwd()}, away from {place.copy}"
    if name and place.copy and place.root and is_below(path, place.root):
        name = os.path.relpath(path, place.root)
        advice = (
            f"That host has a copy of {place.root} at another path, so use a relative path instead of an absolute one"
        )
        if os.path.exists(os.path.join(place.copy, name)):
            return f"{advice}: {name} was sent"
        needed = "A library that makes paths absolute needs a file system that all hosts share"
        reason = _why_not_in_copy(name, place)
        return f"{advice}: {name}. {needed}. If the task reads the file rather than writes it: {reason}"
    if name and place.root and not is_below(path, place.root):
        problem = f"{name} is outside the program's directory, {place.root}, so it was not sent"
        return f"{problem}. Move it there and use a relative path, {_OTHER_WAYS}"
    if not place.copy:
        return f"That host uses its own files. Copy the file there, {_OTHER_WAYS}"
    return (
        f"That host has only a copy of the program's files, {place.copy}, to which relative paths refer. To send a "
        f"file, include it in the working_dir, as with {_WORKING_DIR}, {_OTHER_WAYS}"
    )


def _is_substitute(cwd: str, place: Place) -> bool:
    """Return whether a directory is the empty copy of a working directory outside the program's directory."""
    return cwd.endswith(copies.AUTOMATIC) and copies.read_record(cwd).root not in ("", place.root)


def _file_name(error: OSError) -> str:
    if isinstance(error.filename, str | bytes | os.PathLike):
        return os.fsdecode(error.filename)
    text = error.args[-1] if error.args and type(error.args[-1]) is str else ""
    name = next((match[1] for pattern in _NAMED if (match := re.match(pattern, text[:4096]))), "")
    is_path = name == text or re.search(r"/|\.\w", name) or re.search(r"(?i)no such file|not found\.$|not exist", text)
    return name if is_path else ""  # other messages quote options too


def _how_to_create(name: str, place: Place) -> str:
    """Return advice if a name is in a directory that the copy lacks because its files are not sent."""
    for top in place.incomplete:
        if is_below(os.path.normpath(name), top) and not os.path.lexists(os.path.join(place.copy, top)):
            return f"To give hosts an empty {top}/, end your ignore file with the lines `!{top}/` and `{top}/*`"
    return ""


def _why_not_in_copy(name: str, place: Place) -> str:
    has_parent = os.path.isdir(os.path.join(place.copy, os.path.dirname(name)))
    to_write = "" if has_parent else ". To write the file, first create its directory in the task"
    if advice := _how_to_create(name, place):
        to_write += f". {advice}"
    if not place.copy.endswith(copies.AUTOMATIC):
        return (
            f"{name} is not in that host's copy of the working_dir. That leaves out ignored and excluded files, later "
            f"ones, and those of tasks on other hosts. Add the file to the working_dir, {_OTHER_WAYS}{to_write}"
        )
    if name in copies.read_record(place.copy).files:
        return f"{name} was sent, but a task on that host has deleted or moved it"
    if place.omitted is None:
        return f"{name} was not sent, as only {_LIMIT} are, without hidden and ignored ones. Use {_WORKING_DIR}"
    what, reason = selection.why_omitted(name, place.omitted)
    if reason in _REASONS:
        return f"{what} was not sent, because {_REASONS[reason]}{to_write}"
    ignored = ", or it is ignored" if reason else ""
    return (
        f"{name} did not exist in {place.root} when the files were sent, at the first call of this function{ignored}. "
        "If the program creates it, do so before that call. If a task wrote it on another host, it stays there until "
        f"the program ends: {_OTHER_WAYS}{to_write}"
    )
