"""Wrappers that divide a network's forward and backward passes among several learners.

Every learner runs the same algorithm on the same batch with the same random numbers, but passes only its own rows
through the networks. The outputs, which are small, are gathered, and the parameter gradients are summed. Losses,
normalization and priorities therefore see the whole batch, and the update is that of a single learner.
"""

from typing import Any, Protocol

import numpy as np

from zmesh.rl._learners.networks import Array


class PeerLostError(Exception):
    """A learner cannot reach the others."""


class Peers(Protocol):
    """A learner's connection to the other learners."""

    rank: int
    size: int

    def sum(self, values: Any) -> None:
        """Replace a contiguous array or tensor with its sum over all learners."""


class Shard:
    """One learner's rows of a batch.

    Args:
        peers: The learners.
        begins: (n,) bool. True for the rows at which the batch may be split.
    """

    def __init__(self, peers: Peers, begins: Array) -> None:
        bounds = np.append(np.flatnonzero(begins), len(begins))
        first, last = ((len(bounds) - 1) * rank // peers.size for rank in (peers.rank, peers.rank + 1))
        # Networks may reject empty input, so a learner without rows computes some and contributes zeros.
        self.rows = slice(bounds[first], bounds[max(last, first + 1)])
        self._peers, self._count, self._is_empty = peers, len(begins), first == last

    def gather(self, outputs: Array) -> Array:
        """Return the outputs for the whole batch, given those for this learner's rows."""
        whole = np.zeros((self._count, *outputs.shape[1:]), np.float32)
        if not self._is_empty:
            whole[self.rows] = outputs
        self._peers.sum(whole)
        return whole

    def select(self, grad: Array) -> Array:
        """Return this learner's rows of an output gradient."""
        return np.zeros_like(grad[self.rows]) if self._is_empty else grad[self.rows]


class _Sharded:
    def __init__(self, net: Any, peers: Peers) -> None:
        self._net, self._peers = net, peers

    def __getattr__(self, name: str) -> Any:
        return getattr(self._net, name)


class ShardedNetwork(_Sharded):
    """Wraps an `MLP` or a `QNetwork`."""

    def forward(self, inputs: Array) -> Array:
        """See MLP."""
        self._shard = Shard(self._peers, np.ones(len(inputs), bool))
        return self._shard.gather(self._net.forward(inputs[self._shard.rows]))

    def backward(self, grad: Array) -> None:
        """See MLP."""
        self._net.backward(self._shard.select(grad))
        self._peers.sum(self._net.gradient)

    def input_grad(self, grad: Array) -> Array:
        """See MLP."""
        return self._shard.gather(self._net.input_grad(self._shard.select(grad)))


class ShardedActorCritic(_Sharded):
    """Wraps an `ActorCritic`. The sequences of a recurrent network are not split."""

    def values(self, observations: Array, memory: Array) -> Array:
        """See ActorCritic."""
        shard = Shard(self._peers, np.ones(len(observations), bool))
        return shard.gather(self._net.values(observations[shard.rows], memory[shard.rows]))

    def forward(self, observations: Array, memory: Array, begins: Array) -> tuple[Array, Array]:
        """See ActorCritic."""
        self._shard = Shard(self._peers, begins if self._net.memory else np.ones_like(begins))
        rows = self._shard.rows
        combined = self._shard.gather(
            np.column_stack(self._net.forward(observations[rows], memory[rows], begins[rows]))
        )
        return combined[:, :-1], combined[:, -1]

    def backward(self, grad: Array, value_grad: Array) -> None:
        """See ActorCritic."""
        self._net.log_std_gradient /= self._peers.size  # every learner has computed it for the whole batch
        self._net.backward(self._shard.select(grad), self._shard.select(value_grad))
        self._peers.sum(self._net.gradient)
