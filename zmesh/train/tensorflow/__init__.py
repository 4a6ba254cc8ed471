"""Distributed TensorFlow training with MultiWorkerMirroredStrategy."""

import json
import os
from collections.abc import Callable

from zmesh._runs.network import bracketed
from zmesh.train.context import get_addresses, get_context
from zmesh.train.data_parallel_trainer import DataParallelTrainer


class TensorflowTrainer(DataParallelTrainer):
    """Runs a TensorFlow training function in several processes, with TF_CONFIG set in each.

    Build and compile the model inside `tf.distribute.MultiWorkerMirroredStrategy().scope()`. See `DataParallelTrainer`
    for the arguments.
    """

    _connects_ranks = True
    _listens_everywhere = True

    def _setup(self) -> Callable[[], None]:
        return _connect


def _connect() -> None:
    """Set TF_CONFIG to the addresses of all ranks and the index of this one."""
    context = get_context()
    if context.get_world_size() > 1:
        task = {"type": "worker", "index": context.get_world_rank()}
        os.environ["TF_CONFIG"] = json.dumps({"cluster": {"worker": [*map(bracketed, get_addresses())]}, "task": task})
