"""Distributed LightGBM training: each rank holds some of the rows, and all ranks build the same trees."""

from typing import Any

from zmesh.train.context import get_addresses, get_context, report_with_file
from zmesh.train.data_parallel_trainer import DataParallelTrainer
from zmesh.tune.integration.lightgbm import TuneReportCheckpointCallback


class LightGBMTrainer(DataParallelTrainer):
    """Runs a function that calls `lightgbm.train` in several processes.

    The LightGBM parameters must include `"tree_learner": "data_parallel", "pre_partition": True,
    **get_network_params()`. Each rank builds its Dataset from its own rows, such as `train.get_dataset_shard("train")`.
    See `DataParallelTrainer` for the arguments.
    """

    _modules = ("lightgbm",)
    _connects_ranks = True
    _listens_everywhere = True


def get_network_params() -> dict[str, Any]:
    """Return the LightGBM parameters that connect this rank to the others, or {} if it is the only rank."""
    context = get_context()
    if context.get_world_size() == 1:
        return {}
    addresses = get_addresses()
    port = int(addresses[context.get_world_rank()].rpartition(":")[2])
    return {"num_machines": len(addresses), "machines": ",".join(addresses), "local_listen_port": port}


class RayTrainReportCallback(TuneReportCheckpointCallback):
    """Reports metrics such as "eval-binary_logloss" after each round, and the final model as `model.txt`.

    It takes the same arguments as `zmesh.tune.integration.lightgbm.TuneReportCheckpointCallback`. After `result =
    trainer.fit()`, load the model with `RayTrainReportCallback.get_model(result.checkpoint)`.
    """

    _report = staticmethod(report_with_file)
