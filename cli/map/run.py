"""Do on the mesh what a command line of `zmesh map` or `zmesh exec` asks for."""

import contextlib
import gc
import os
import signal
from collections.abc import Callable, Iterator, Sequence

import zmesh
from zmesh.exceptions import ConfigError, NodeDiedError

from .jobs.task import INSIDE
from .settings import Settings

# What the error says to programs whose node died, and what helps in a shell.
_ADVICE = (
    "call zmesh.init() and submit them again",
    "run the command again. `zmesh map` with --joblog FILE and --resume leaves out what was done",
)


def run(words: Sequence[str], given: Settings) -> int:
    """Do what `zmesh map` asks for; returns the exit code."""
    if given.dry_run:
        from .commands import show

        return show(words, given)
    signal.signal(signal.SIGTERM, _interrupt)
    # The job of another run holds a CPU of the mesh while it waits for this one, which must not need the same.
    inside = INSIDE in os.environb and not given.on
    # A private node would have no members to choose from.
    return _connected(lambda: _run(words, given), "local" if inside else "auto" if given.on else None)


def once(command: str, on: Sequence[str]) -> int:
    """Run a command once on the member named, or on all; returns its exit code, or on how many it failed."""
    from .commands import run_once

    return _connected(lambda: run_once(command, on), "auto")


def _run(words: Sequence[str], given: Settings) -> int:
    if given.py is not None or given.call is not None:
        from .python import run_lines

        return run_lines(words, given)
    if given.json or given.batch:
        raise ConfigError("--json and --batch belong to --py and --call")
    from .submit import Place

    place = Place(words, given)
    from .commands import run_commands  # a worker starts meanwhile

    return run_commands(words, given, place)


def _connected(do: Callable[[], int], address: str | None = None) -> int:
    """Return the exit code of what is done on the mesh, also if it is interrupted, or its output closed."""
    zmesh.init(address)
    gc.freeze()
    gc.enable()  # cli/__init__.py did without it so far
    try:
        with _blocking(0), _blocking(1), _blocking(2):
            return do()
    except BrokenPipeError:
        # The reader has gone: end as `cat` would. The descriptor is replaced so that the interpreter's flush is quiet.
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
        return 128 + signal.SIGPIPE
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
    except NodeDiedError as error:
        raise NodeDiedError(str(error).replace(*_ADVICE)) from None
    finally:
        zmesh.shutdown()  # ends what still runs


@contextlib.contextmanager
def _blocking(descriptor: int) -> Iterator[None]:
    """Have reads and writes wait. Otherwise Python takes a pause of the input for its end, and may drop output."""
    try:
        was_blocking = os.get_blocking(descriptor)
    except OSError:  # it is closed
        was_blocking = True
    if was_blocking:
        yield
        return
    shared = os.dup(descriptor)  # with the program that has set the flag, and gets it back
    os.set_blocking(shared, True)
    try:
        yield
    finally:
        os.set_blocking(shared, False)
        os.close(shared)


def _interrupt(number: int, frame: object) -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # `timeout` sends two: we are ending
    raise KeyboardInterrupt
