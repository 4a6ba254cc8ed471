"""Distributed XGBoost training: each rank holds some of the rows. Requires xgboost 2.1 or later."""

import threading
from collections.abc import Callable
from typing import Any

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
    _listens_everywhere = True  # its ranks have no setting for the address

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
    barrier()  # the tracker listens
    collective.init(dmlc_tracker_uri=host, dmlc_tracker_port=int(port), dmlc_task_id=f"{rank:06}")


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
