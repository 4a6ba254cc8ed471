"""Run configuration: name, storage location, checkpoint retention and failure handling. The names are Ray's.

These classes are pickled into `study.db`, so their names and attribute names are a stored format.
"""

import os
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import chain, count
from typing import Any, Literal

from zmesh._base.urls import join, redacted_repr
from zmesh._base.validation import check_integer
from zmesh._runs.metrics import MISSING, keys, lookup, score
from zmesh._runs.storage import Storage, is_url, plain_path
from zmesh._runs.types import FileSystem, Mode, ProgressReporter, RunCallback
from zmesh.exceptions import ConfigError

_AUTOMATIC_SCORES = (  # the numbers that are added to every report
    *("training_iteration", "iterations_since_restore", "timestamp"),
    *("time_total_s", "time_this_iter_s", "time_since_restore"),
)


@dataclass
class FailureConfig:
    """How to handle a failed trial or training run.

    Attributes:
        max_failures: Number of times to retry from the latest checkpoint. -1 retries without limit.
        fail_fast: If True, stop the experiment at the first error. If "raise", `fit` also raises that error.
        max_preemption_failures: Number of times to retry after losing a host, apart from `max_failures`, or -1 for no
            limit. If None, there are five such retries, and further losses count towards `max_failures`.
    """

    max_failures: int = 0
    fail_fast: bool | Literal["raise"] = False
    max_preemption_failures: int | None = None

    def __post_init__(self) -> None:
        if self.max_preemption_failures is None:
            vars(self).pop("max_preemption_failures", None)  # the default is not part of a cache key
        else:
            check_integer("max_preemption_failures", self.max_preemption_failures, 0, special={-1: "unlimited retries"})
        check_integer("max_failures", self.max_failures, 0, special={-1: "unlimited retries"}, allow_bool=True)
        if self.fail_fast not in (True, False, "raise"):
            raise ConfigError(f'fail_fast must be True, False or "raise"; got {self.fail_fast!r}')
        if self.fail_fast and self.max_failures:
            raise ConfigError("max_failures must be 0 when fail_fast is set, because the first error stops the run")


@dataclass
class CheckpointConfig:
    """Which checkpoints to save and retain.

    Attributes:
        num_to_keep: Number of checkpoints to retain. None retains all. The latest checkpoint is also retained until the
            trial finishes.
        checkpoint_score_attribute: The metric used to rank checkpoints. If None, the most recent ones are retained.
        checkpoint_score_order: "max" if higher scores are better, or "min".
        checkpoint_frequency: For `Trainable` classes only. Number of steps between checkpoints. 0 disables periodic
            checkpoints.
        checkpoint_at_end: For `Trainable` classes only. Whether to save a checkpoint when the trial finishes. If None,
            one is saved if the class defines `save_checkpoint`.
    """

    num_to_keep: int | None = None
    checkpoint_score_attribute: str | None = None
    checkpoint_score_order: Mode = "max"
    checkpoint_frequency: int = 0
    checkpoint_at_end: bool | None = None

    def __post_init__(self) -> None:
        check_integer("num_to_keep", self.num_to_keep, special={None: "all checkpoints"}, allow_bool=True)
        if self.checkpoint_score_order not in ("min", "max"):
            raise ConfigError(f'checkpoint_score_order must be "min" or "max"; got {self.checkpoint_score_order!r}')

    def check_for_function(self) -> None:
        """Raise ConfigError if an option is set that applies only to `Trainable` classes."""
        for name in ("checkpoint_frequency", "checkpoint_at_end"):
            if getattr(self, name):
                raise ConfigError(
                    f"{name}= applies only to subclasses of tune.Trainable. In a function, save checkpoints with "
                    "report(metrics, checkpoint=...)"
                )

    def _check_score(self, metrics: dict[str, Any]) -> None:
        """Raise ConfigError if a checkpoint's report lacks the metric that decides which checkpoints are deleted."""
        key = self.checkpoint_score_attribute
        if (
            key
            and key not in _AUTOMATIC_SCORES
            and self.num_to_keep is not None
            and lookup(metrics, key, MISSING) is MISSING
        ):
            raise ConfigError(
                f"checkpoint_score_attribute {key!r} is missing from a report with a checkpoint, which contains "
                f"{keys(metrics)}. Report it with every checkpoint; NaN ranks last"
            )

    def best(self, kept: list[tuple[Any, dict[str, Any]]]) -> list[tuple[Any, dict[str, Any]]]:
        """Return the (checkpoint, report) pairs to retain, best last. The latest gets no special treatment."""
        key = self.checkpoint_score_attribute
        if key is not None:
            kept = sorted(kept, key=lambda pair: score(lookup(pair[1], key, None), self.checkpoint_score_order))
        return kept if self.num_to_keep is None else kept[-self.num_to_keep :]


class SyncConfig:
    """Ray's settings for uploads. Only `sync_artifacts=False` has an effect: a trial's files then stay on its host."""

    def __init__(self, **settings: object) -> None:
        self.settings = settings


@dataclass
class RunConfig:
    """The name, storage location, stopping rules and callbacks of an experiment or training run.

    Attributes:
        name: The name of the run and of its directory. An interrupted run resumes if you start it again with the same
            name. By default, each run gets a unique name.
        storage_path: The parent directory of the run. Default: $ZMESH_RESULTS_DIR, or `~/zmesh_results`. With a URL
            such as `s3://bucket/results`, the run is written to the default directory and uploaded while it runs.
        storage_filesystem: An fsspec or `pyarrow.fs` filesystem in which to resolve `storage_path`.
        failure_config: How to handle failures.
        checkpoint_config: Which checkpoints to save and retain.
        stop: When to stop a trial. `{metric: value}` stops it as soon as any listed metric is at least its value. Also
            accepts a function `(trial_id, result) -> bool` or a `Stopper`.
        callbacks: `tune.Callback` instances for an experiment, or `train.UserCallback` instances for a training run.
        verbose: 0 disables progress output.
        progress_reporter: Prints periodic tables instead of the status line. See `tune.CLIReporter`.
        sync_config: See `SyncConfig`.
        log_to_file: If True, also write each trial's output to the files `stdout` and `stderr` in its directory. Also
            accepts one file name for both streams, or a pair of names.
    """

    name: str | None = None
    storage_path: str | os.PathLike[str] | None = None
    failure_config: FailureConfig = field(default_factory=FailureConfig)
    checkpoint_config: CheckpointConfig = field(default_factory=CheckpointConfig)
    stop: Mapping[str, float] | Callable[[str, dict[str, Any]], bool] | None = None
    callbacks: Sequence[RunCallback] = ()
    verbose: int = 1
    storage_filesystem: "FileSystem | None" = None
    progress_reporter: ProgressReporter | None = None
    sync_config: SyncConfig | None = None
    log_to_file: bool | str | Sequence[str] = False

    def __post_init__(self) -> None:
        if self.name is not None and (
            not isinstance(self.name, str) or not self.name or "/" in self.name or self.name.startswith(".")
        ):
            raise ConfigError(
                f"name must be a directory name that contains no '/' and does not start with '.'; got {self.name!r}"
            )
        if isinstance(self.stop, Mapping):
            self.stop = dict(self.stop)
        self.failure_config = self.failure_config or FailureConfig()
        self.checkpoint_config = self.checkpoint_config or CheckpointConfig()
        for name, cls in (("failure_config", FailureConfig), ("checkpoint_config", CheckpointConfig)):
            if not isinstance(getattr(self, name), cls):
                raise ConfigError(f"{name} must be a {cls.__name__}; got {getattr(self, name)!r}")
        if not isinstance(self.callbacks or [], Sequence) or any(
            isinstance(callback, type) for callback in self.callbacks or ()
        ):
            raise ConfigError(f"callbacks must be a list of instances, such as [MyCallback()]; got {self.callbacks!r}")
        self.callbacks = list(self.callbacks or ())
        names = self.log_files
        if len(names) not in (0, 2) or not all(isinstance(name, str) and name for name in names):
            raise ConfigError(
                'log_to_file must be a bool, a file name, or a pair such as ("out.txt", "err.txt"); got '
                f"{self.log_to_file!r}"
            )
        if self.verbose is None:  # Ray accepts None
            self.verbose = 1

    __repr__ = redacted_repr

    @property
    def log_files(self) -> tuple[str, ...]:
        """The stdout and stderr file names relative to the trial directory, or () if output is not logged."""
        setting = self.log_to_file
        if isinstance(setting, bool | None):
            return ("stdout", "stderr") if setting else ()
        return (
            (setting, setting)
            if isinstance(setting, str)
            else tuple(setting)
            if isinstance(setting, Sequence)
            else (setting,)
        )

    def _local_root(self) -> str:
        """Return the local parent directory of all runs."""
        local_path = None if self._is_remote() else self.storage_path
        path = os.fspath(local_path or os.environ.get("ZMESH_RESULTS_DIR") or "~/zmesh_results").removeprefix("file://")
        if os.path.expanduser(path).startswith("~"):
            raise ConfigError(
                f"cannot write results to {path}, because the home directory is unknown. Set HOME, or give an absolute "
                "path in ZMESH_RESULTS_DIR or storage_path"
            )
        return plain_path(path)

    def _is_remote(self) -> bool:
        return self.storage_path is not None and (self.storage_filesystem is not None or is_url(self.storage_path))

    def check_storage(self) -> None:
        """Check that results can be written.

        Raises:
            ConfigError: The storage path is not writable or not supported.
        """
        try:
            os.makedirs(self._local_root(), exist_ok=True)
        except OSError as error:
            raise ConfigError(f"cannot write results: {error}. Choose a different storage_path") from None
        if not os.access(self._local_root(), os.W_OK):
            raise ConfigError(f"cannot write results to {self._local_root()}. Choose a different storage_path")
        self.storage("")

    def storage(self, folder: str) -> Storage | None:
        """Return the remote storage for a run's directory, or None if `storage_path` is local."""
        if not self._is_remote():
            return None
        return Storage(join(str(self.storage_path), os.path.basename(folder)), self.storage_filesystem)

    def folder(self, default_name: str) -> str:
        """Return the local directory of the run. If the run has no name, create a new, uniquely named directory."""
        path = self._local_root()
        if self.name is not None:
            return os.path.join(path, self.name)
        default = os.path.join(path, f"{default_name}_{time.strftime('%Y-%m-%d_%H-%M-%S')}")
        for name in chain([default], (f"{default}_{number}" for number in count(2))):
            with suppress(FileExistsError):  # another run started in the same second
                os.makedirs(name)
                break
        return name
