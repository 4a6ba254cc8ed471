"""Answers a dispatcher's questions about the hosts of a mesh."""

from collections.abc import Mapping, Sequence
from typing import Any

from zmesh._api.failing_hosts import HostHealth
from zmesh._core.pools.workers import Hosts
from zmesh._parallel.actors.locality import Inputs, results_in
from zmesh._parallel.actors.proxy import WorkerProxy
from zmesh._parallel.calls import Call


class MeshHosts(Hosts):
    """The hosts of one pool's actors.

    Args:
        proxies: The pool's table of its started workers.
    """

    def __init__(self, proxies: Mapping[Any, WorkerProxy]) -> None:
        self.health = HostHealth(
            "a pool's function",
            lambda: [proxy.current_host for proxy in list(proxies.values())],
            lambda: [proxy.current_host for proxy in list(proxies.values()) if proxy.is_working],
        )
        self._previous: set[tuple[int, int]] = set()

    def is_suspect(self, node: str) -> bool:
        """See `Hosts`."""
        return self.health.is_suspect(node)

    def avoided(self) -> Sequence[str]:
        """See `Hosts`."""
        return self.health.avoided()

    def inputs_of(self, call: Call) -> Inputs | None:
        """Return the next call's large inputs, except those of the previous call, which every host will need."""
        refs = {(ref._entry.seq, ref._entry.index): ref for ref in results_in((*call.args, *call.kwargs.values()))}
        previous, self._previous = self._previous, set(refs)
        own = [ref for key, ref in refs.items() if key not in previous]
        return Inputs(call, own) if own else None
