"""The learner actor, which is a rank of Train."""

from collections.abc import Callable
from typing import Any

from zmesh._base.log import warn
from zmesh._base.own_work import own_work
from zmesh.rl._learners.sharding import PeerLostError
from zmesh.train._execution.worker import RankWorker
from zmesh.train.context import get_context
from zmesh.train.torch import TorchConfig, _connect, get_device


class TorchPeers:
    """The `Peers` of the default torch.distributed process group.

    Args:
        device: The device on which the group's backend needs its tensors.
    """

    def __init__(self, device: str) -> None:
        from torch import distributed

        self._device = device
        self.rank: int = distributed.get_rank()
        self.size: int = distributed.get_world_size()

    def sum(self, values: Any) -> None:
        """See Peers."""
        import torch

        tensor = torch.as_tensor(values)
        reduced = tensor.to(self._device)
        try:
            torch.distributed.all_reduce(reduced)
        except RuntimeError as error:
            raise PeerLostError(str(error)) from error
        tensor.copy_(reduced)


class Learner(RankWorker):
    """Holds one copy of the learner. Its training function only selects a device and joins the other ranks."""

    prepare = None
    shares_gpus = True

    @own_work
    def function(self, gpus: float) -> None:
        """Select a device and join the process group."""
        self._device = str(get_device()) if gpus else "cpu"
        if gpus and self._device == "cpu":
            warn("rl.unused_gpu", "this learner has reserved a GPU that torch cannot use, so it learns on the CPU")
        self._peers = None
        if get_context().get_world_size() > 1:
            uses_nccl = self._device != "cpu" and gpus >= 1  # NCCL rejects ranks that share a GPU
            _connect(TorchConfig(), uses_nccl)
            self._peers = TorchPeers(self._device if uses_nccl else "cpu")

    def build(self, create: Callable[..., Any], state: tuple[Any, Any]) -> None:
        """Create the learner with the given state."""
        if self._device != "cpu":
            import torch

            torch.cuda.set_device(self._device)  # `function` ran in another thread
        self._learner = create(self._device)
        self._learner.load(*state)
        if self._peers is not None:
            self._learner.distribute(self._peers)

    def learn(self, fragments: list[Any], steps: int) -> tuple[Any, Any] | None:
        """Learn from a batch. The first rank returns the metrics and the learner's changes."""
        metrics = self._learner.learn(fragments, steps)
        return None if self._peers is not None and self._peers.rank else (metrics, self._learner.changes())


class TorchLearner(Learner):
    """A learner that needs torch, which is preloaded once per host."""

    __preload__ = ("torch",)
