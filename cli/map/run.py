"""The entry points of `zmesh map` and `zmesh exec`: connect to the mesh, and handle signals and closed pipes."""

import contextlib
import gc
import os
import signal
import sys
from collections.abc import Callable, Iterator, Sequence

import zmesh
from zmesh._api.connection import init_for_commands
from zmesh._options.limits import SHARE_VARIABLE
from zmesh.exceptions import ConfigError, NodeDiedError

from .settings import Settings

# The advice in a NodeDiedError message is meant for Python programs. Replace it with advice for shell users.
_ADVICE = (
    "call zmesh.init() and submit them again",
    "run the command again. With --joblog FILE and --resume, `zmesh map` skips the jobs that have finished",
)


def run(words: Sequence[str], settings: Settings) -> int:
    """Run `zmesh map`, and return the exit code."""
    if settings.tmpdir is not None:
        if not (os.path.isdir(settings.tmpdir) and os.access(settings.tmpdir, os.W_OK)):
            raise ConfigError(f"--tmpdir {settings.tmpdir}: not a writable directory")
        os.environ["TMPDIR"] = os.path.abspath(settings.tmpdir)
    if settings.share:
        os.environ[SHARE_VARIABLE] = os.pathsep.join([os.environ.get(SHARE_VARIABLE, ""), *settings.share])
    sys.unraisablehook = _report_unless_out_of_memory
    with contextlib.suppress(MemoryError):  # the error is raised outside, where the memory is free again
        return _run_or_show(words, settings)
    raise ConfigError(
        "out of memory: --shuf, --bar, {##} and a second source of arguments read all input first, and --line-buffer "
        "and --results hold a job's output. Split the input, or raise the memory limit"
    )


def _report_unless_out_of_memory(unraisable: "sys.UnraisableHookArgs") -> None:
    """Closing the generators that read the input needs memory too."""
    if not isinstance(unraisable.exc_value, MemoryError):
        sys.__unraisablehook__(unraisable)


def _run_or_show(words: Sequence[str], settings: Settings) -> int:
    if settings.dry_run:
        from .commands import show

        return show(words, settings)
    from .jobs.task import INSIDE

    signal.signal(signal.SIGTERM, _interrupt)
    # When `zmesh map` is nested, the outer job holds a CPU while it waits. The inner run therefore starts its own node,
    # so that it does not wait for that same CPU.
    is_nested = INSIDE in os.environb and not settings.on
    # --on requires an existing mesh, because a mesh started just for this run would have no other nodes to select.
    address = "local" if is_nested else "auto" if settings.on else None
    # With --on, the jobs may not run on this node. With --py and --call, workers may have modules to preload.
    worker_ahead = not settings.on and settings.py is None and settings.call is None
    return _connected(lambda: _run(words, settings), address, _directories(settings), worker_ahead=worker_ahead)


def _directories(settings: Settings) -> list[str]:
    """Return the directories to share. Jobs whose files are copied run in the hosts' own."""
    if settings.transferfile or settings.returned or settings.trc:
        return []
    try:
        return [os.getcwd(), os.path.abspath(settings.workdir or os.curdir)]
    except FileNotFoundError:  # the directory has been deleted, which is reported later
        return []


def once(command: str, on: Sequence[str]) -> int:
    """Connect to the mesh, run a command once on the node named in `on`, and return the command's exit code.

    If `on` is empty, run the command on every node, and return the number of failures.
    """
    from .commands import run_once

    return _connected(lambda: run_once(command, on), "auto", [])


def attached(command: str, needs: dict[str, float], on: Sequence[str]) -> int:
    """Connect to the mesh, run a command on a host with room for it, and return the command's exit code."""

    def action() -> int:
        from .attached import run_attached

        return run_attached(command, needs, on)

    return _connected(action, "auto", [] if on else _directories(Settings()), imports=[f"{__package__}.attached"])


def _run(words: Sequence[str], settings: Settings) -> int:
    if settings.py is not None or settings.call is not None:
        from .python import run_lines

        return run_lines(words, settings)
    if settings.json or settings.batch:
        raise ConfigError("--json and --batch require --py or --call")
    with _importing():
        from .submit import Submitter

    submitter = Submitter(words, settings)
    with _importing():
        from .commands import run_commands  # imported late, so that the import overlaps with a worker's startup

    return run_commands(words, settings, submitter)


def _connected(
    action: Callable[[], int],
    address: str | None,
    directories: list[str],
    *,
    worker_ahead: bool = False,
    imports: Sequence[str] = (),
) -> int:
    """Call `action` while connected to the mesh, and return the exit code that `action` returns.

    After Ctrl-C or a broken pipe, return the corresponding exit code instead.
    """
    with _importing():
        init_for_commands(address, directories, worker_ahead=worker_ahead, imports=imports)
    try:
        with _blocking(0), _blocking(1), _blocking(2):
            return action()
    except BrokenPipeError:
        # The reader has closed the pipe, so exit as `cat` would. Redirect stdout so that the flush at exit succeeds.
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
        return 128 + signal.SIGPIPE
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
    except NodeDiedError as error:
        raise NodeDiedError(str(error).replace(*_ADVICE)) from None
    finally:
        zmesh.shutdown()  # stops any jobs that are still running


@contextlib.contextmanager
def _importing() -> Iterator[None]:
    """Pause garbage collection, because imports create many objects but no garbage."""
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


@contextlib.contextmanager
def _blocking(descriptor: int) -> Iterator[None]:
    """Put a descriptor in blocking mode.

    In non-blocking mode, Python mistakes a pause in the input for EOF, and may drop output.
    """
    try:
        was_blocking = os.get_blocking(descriptor)
    except OSError:  # the descriptor is closed
        was_blocking = True
    if was_blocking:
        yield
        return
    # Clearing O_NONBLOCK also affects the process that set the flag. Keep a duplicate of the descriptor, so that the
    # flag can be restored afterwards.
    duplicate = os.dup(descriptor)
    os.set_blocking(duplicate, True)
    try:
        yield
    finally:
        os.set_blocking(duplicate, False)
        os.close(duplicate)


def _interrupt(number: int, frame: object) -> None:
    # Ignore further SIGTERMs so that clean-up can finish, because timeout(1) sends the signal twice.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    raise KeyboardInterrupt
