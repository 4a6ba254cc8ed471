"""Settings of a run: its name, where its files lie, what happens after errors. Names are Ray's."""

import os
import time
import warnings
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain, count
from typing import Any

from zmesh._urls import join, redacted_repr
from zmesh.exceptions import ConfigError
from zmesh.runs.metrics import MISSING, keys, lookup, score
from zmesh.runs.storage import Storage, is_url, plain_path


@dataclass
class FailureConfig:
    """What happens when a trial fails.

    Attributes:
        max_failures: how often it is tried again, from its last checkpoint; -1: without end.
        fail_fast: True: the first error ends the run. "raise": and `fit` raises it.
    """

    max_failures: int = 0
    fail_fast: bool | str = False

    def __post_init__(self) -> None:
        if not isinstance(self.max_failures, int) or self.max_failures < -1:
            raise ConfigError(f"max_failures must be a whole number from -1 (without end), not {self.max_failures!r}")
        if self.fail_fast not in (True, False, "raise"):
            raise ConfigError(f'fail_fast must be True, False or "raise", not {self.fail_fast!r}')
        if self.fail_fast and self.max_failures:
            raise ConfigError("with fail_fast the first error ends the run, so max_failures must be 0")


@dataclass
class CheckpointConfig:
    """Which checkpoints of a trial are kept.

    Attributes:
        num_to_keep: how many; None: all. The latest is kept besides, until the trial has ended.
        checkpoint_score_attribute: the metric by which the best are chosen; None: the latest are kept.
        checkpoint_score_order: "max" or "min".
        checkpoint_frequency: for classes: the state is saved after so many steps; 0: never.
        checkpoint_at_end: for classes: whether it is saved when the trial ends; None: if it has `save_checkpoint`.
    """

    num_to_keep: int | None = None
    checkpoint_score_attribute: str | None = None
    checkpoint_score_order: str = "max"
    checkpoint_frequency: int = 0
    checkpoint_at_end: bool | None = None

    def __post_init__(self) -> None:
        if self.num_to_keep is not None and (not isinstance(self.num_to_keep, int) or self.num_to_keep < 1):
            raise ConfigError(f"num_to_keep must be at least 1, or None for all, not {self.num_to_keep!r}")
        if self.checkpoint_score_order not in ("min", "max"):
            raise ConfigError(f'checkpoint_score_order must be "min" or "max", not {self.checkpoint_score_order!r}')

    def check_for_function(self) -> None:
        """Raise ConfigError if it asks for checkpoints that only a class can be made to save."""
        for name in ("checkpoint_frequency", "checkpoint_at_end"):
            if getattr(self, name):
                raise ConfigError(
                    f"{name}= is for subclasses of tune.Trainable: a function saves its state by itself, with "
                    "report(metrics, checkpoint=...)"
                )

    def warn_without_score(self, metrics: dict[str, Any]) -> None:
        """Warn if the report of a checkpoint lacks the score: that checkpoint counts as the worst."""
        key = self.checkpoint_score_attribute
        if key is not None and lookup(metrics, key, MISSING) is MISSING:
            warnings.warn(f"checkpoint_score_attribute={key!r}: this report has only {keys(metrics)}", stacklevel=5)

    def best(self, kept: list[tuple[Any, dict[str, Any]]]) -> list[tuple[Any, dict[str, Any]]]:
        """Return those (checkpoint, report) that are kept for their score, the best last, without the latest."""
        key = self.checkpoint_score_attribute
        if key is not None:
            kept = sorted(kept, key=lambda one: score(lookup(one[1], key, None), self.checkpoint_score_order))
        return kept if self.num_to_keep is None else kept[-self.num_to_keep :]


class SyncConfig:
    """Accepted for programs written for Ray: checkpoints travel by themselves, and other files of trials never."""

    def __init__(self, **settings: Any) -> None:
        self.settings = settings


@dataclass
class RunConfig:
    """How a run is called, and what it does besides its work.

    Attributes:
        name: of the run, and of the folder for its files. A run that was interrupted goes on if the program is started
            again with the same name. By default each run has a name of its own.
        storage_path: where that folder lies; by default $ZMESH_RESULTS_DIR, else `~/zmesh_results`. With a URL, such as
            `s3://bucket/results`, the folder is there, and is copied to the URL while the run goes on.
        storage_filesystem: a filesystem of fsspec or `pyarrow.fs`, in which `storage_path` is a path.
        failure_config, checkpoint_config: see these.
        stop: `{metric: value}` ends a trial as soon as one metric is at least its value. Or a function
            `(trial_id, result) -> bool`, or a Stopper.
        callbacks: objects that hear what happens; see `tune.Callback`.
        verbose: 0 prints nothing.
        progress_reporter: prints a table now and then in place of the line; see `tune.CLIReporter`.
        sync_config: see SyncConfig.
        log_to_file: whether what a trial prints also goes to the files `stdout` and `stderr` in its folder. Or the name
            of one file for both, or two names.
    """

    name: str | None = None
    storage_path: str | os.PathLike[str] | None = None
    failure_config: FailureConfig = field(default_factory=FailureConfig)
    checkpoint_config: CheckpointConfig = field(default_factory=CheckpointConfig)
    stop: dict[str, float] | Callable[[str, dict[str, Any]], bool] | None = None
    callbacks: Sequence[Any] = ()
    verbose: int = 1
    storage_filesystem: Any = None
    progress_reporter: Any = None
    sync_config: SyncConfig | None = None
    log_to_file: bool | str | Sequence[str] = False

    def __post_init__(self) -> None:
        if self.name is not None and (
            not isinstance(self.name, str) or not self.name or "/" in self.name or self.name.startswith(".")
        ):
            raise ConfigError(f"name must be the name of a folder, without /, not {self.name!r}")
        self.failure_config = self.failure_config or FailureConfig()
        self.checkpoint_config = self.checkpoint_config or CheckpointConfig()
        for name, cls in (("failure_config", FailureConfig), ("checkpoint_config", CheckpointConfig)):
            if not isinstance(getattr(self, name), cls):
                raise ConfigError(f"{name} must be a {cls.__name__}, not {getattr(self, name)!r}")
        if not isinstance(self.callbacks or [], Sequence) or any(isinstance(one, type) for one in self.callbacks or ()):
            raise ConfigError(f"callbacks must be a list of objects, e.g. [MyCallback()], not {self.callbacks!r}")
        self.callbacks = list(self.callbacks or ())
        names = self.log_files
        if len(names) not in (0, 2) or not all(isinstance(name, str) and name for name in names):
            raise ConfigError(
                f'log_to_file must be True, "log.txt" or ("out.txt", "err.txt"), not {self.log_to_file!r}'
            )
        if self.verbose is None:  # as programs for Ray may say
            self.verbose = 1

    __repr__ = redacted_repr

    @property
    def log_files(self) -> tuple[str, ...]:
        """The files for stdout and stderr, as seen from the folder of a trial; () if there are none."""
        given = self.log_to_file
        if isinstance(given, bool | None):
            return ("stdout", "stderr") if given else ()
        return (given, given) if isinstance(given, str) else tuple(given) if isinstance(given, Sequence) else (given,)

    def _base(self) -> str:
        """Return the path of the folder for all runs."""
        given = None if self._is_remote() else self.storage_path
        return plain_path(given or os.environ.get("ZMESH_RESULTS_DIR") or "~/zmesh_results")

    def _is_remote(self) -> bool:
        return self.storage_path is not None and (self.storage_filesystem is not None or is_url(self.storage_path))

    def check_storage(self) -> None:
        """Find out whether results can be written.

        Raises:
            ConfigError: they cannot; the text says why.
        """
        try:
            os.makedirs(self._base(), exist_ok=True)
        except OSError as error:
            raise ConfigError(f"cannot write results: {error}. Choose another storage_path=") from None
        if not os.access(self._base(), os.W_OK):
            raise ConfigError(f"cannot write results in {self._base()}. Choose another storage_path=")
        self.storage("")

    def storage(self, folder: str) -> Storage | None:
        """Return where the files of a run's folder are copied to; None if `storage_path` is no URL."""
        if not self._is_remote():
            return None
        return Storage(join(str(self.storage_path), os.path.basename(folder)), self.storage_filesystem)

    def folder(self, default_name: str) -> str:
        """Return the path of the folder for a run; without a name it is a new one, which is made here."""
        path = self._base()
        if self.name is not None:
            return os.path.join(path, self.name)
        default = os.path.join(path, f"{default_name}_{time.strftime('%Y-%m-%d_%H-%M-%S')}")
        for name in chain([default], (f"{default}_{number}" for number in count(2))):
            with suppress(FileExistsError):  # of a run that began in the same second
                os.makedirs(name)
                break
        return name
