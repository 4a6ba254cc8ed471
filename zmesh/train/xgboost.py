"""Distributed XGBoost training: each rank holds some of the rows. Requires xgboost 2.1 or later."""

import contextlib
import ipaddress
import os
import socket
import sys
import threading
from collections.abc import Callable
from typing import Any

from zmesh import _system
from zmesh._runs.network import LOOPBACK
from zmesh.train.collective import barrier
from zmesh.train.context import get_addresses, get_context, report_with_file
from zmesh.train.data_parallel_trainer import DataParallelTrainer
from zmesh.tune.integration.xgboost import TuneReportCheckpointCallback


class XGBoostTrainer(DataParallelTrainer):
    """Runs a function that calls `xgboost.train` in several connected processes, which build the same trees.

    Each rank builds its DMatrix from its own rows, such as `train.get_dataset_shard("train")`. See
    `DataParallelTrainer` for the arguments.
    """

    _modules = ("xgboost",)
    _connects_ranks = True
    _listens_everywhere = sys.platform != "linux"  # see `_restrict_to_loopback`

    def _setup(self) -> Callable[[], None]:
        return _connect


def _connect() -> None:
    """Connect this rank to the others through a tracker that runs on rank 0."""
    from xgboost import collective
    from xgboost.tracker import RabitTracker

    rank, size = get_context().get_world_rank(), get_context().get_world_size()
    if size == 1:
        return
    host, _, port = get_addresses()[0].rpartition(":")
    if rank == 0:
        tracker = RabitTracker(size, host, int(port), sortby="task")
        tracker.start()
        threading.Thread(target=tracker.wait_for, name="xgboost-tracker", daemon=True).start()
    barrier()  # the ranks' ports cannot be restricted until all have connected
    descriptors_before = _system.open_descriptors()
    collective.init(dmlc_tracker_uri=host, dmlc_tracker_port=int(port), dmlc_task_id=f"{rank:06}")
    if host == LOOPBACK:
        for fd, kind in _system.open_descriptors().items() - descriptors_before.items():
            if kind.startswith("socket:"):
                _restrict_to_loopback(fd)


def _restrict_to_loopback(fd: int) -> None:
    """Restrict a socket on the wildcard address to the loopback interface. Before Linux 5.7, this requires root.

    Each rank of XGBoost listens for errors on every interface, and has no setting for the address.
    """
    if sys.platform != "linux":
        return
    with contextlib.suppress(OSError), socket.socket(fileno=os.dup(fd)) as duplicate:
        if duplicate.family == socket.AF_INET and ipaddress.ip_address(duplicate.getsockname()[0]).is_unspecified:
            duplicate.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")


class RayTrainReportCallback(TuneReportCheckpointCallback):
    """Reports metrics such as "eval-logloss" after each round, and the final model as `model.ubj`.

    It takes the same arguments as `zmesh.tune.integration.xgboost.TuneReportCheckpointCallback`. After `result =
    trainer.fit()`, load the model with `RayTrainReportCallback.get_model(result.checkpoint)`.
    """

    _report = staticmethod(report_with_file)

    def after_training(self, model: Any) -> Any:
        """Report the final model if `checkpoint_at_end` is set and the last round did not save it."""
        metrics, is_saved = self._last
        if self._saves_last and not is_saved:
            self._report(metrics, self._filename, model.save_model)
        return model
