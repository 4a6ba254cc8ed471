"""Type aliases and protocols for the public signatures of Tune and Train."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Literal, Protocol

if TYPE_CHECKING:
    import fsspec
    import pyarrow.fs

Mode = Literal["min", "max"]
Scope = Literal["last", "all", "avg", "last-5-avg", "last-10-avg"]
PlacementStrategy = Literal["PACK", "SPREAD", "STRICT_PACK", "STRICT_SPREAD"]
type FileSystem = "fsspec.AbstractFileSystem | pyarrow.fs.FileSystem"


class TuneCallback(Protocol):
    """An object such as a `tune.Callback`."""

    @property
    def on_trial_result(self) -> Callable[..., object]:
        """Called with each result."""


class TrainCallback(Protocol):
    """An object such as a `train.UserCallback`."""

    @property
    def after_report(self) -> Callable[..., object]:
        """Called once all ranks have reported."""


RunCallback = TuneCallback | TrainCallback


class ProgressReporter(Protocol):
    """An object such as a `tune.CLIReporter`."""

    @property
    def should_report(self) -> Callable[..., bool]:
        """Called with `(trials, done=...)` to ask whether a report is due."""

    @property
    def report(self) -> Callable[..., object]:
        """Called with `(trials, done)` to print a report."""
