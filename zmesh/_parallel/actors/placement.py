"""Starts an Executor's actors on the hosts that were chosen. They reserve no CPUs, so they could start anywhere."""

import functools
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from zmesh._api import internal
from zmesh._core.output.lines import POOL_CALL
from zmesh._options.actors import as_task
from zmesh._parallel.actors.worker import Worker
from zmesh._parallel.parallel_map import needs_of
from zmesh._wire.constraints import NODE
from zmesh.remote_function import remote

_PLACING_OPTIONS = ("num_cpus", "num_gpus", "memory", "resources", "accelerator_type", "label_selector")
_STRATEGY_OPTIONS = ("scheduling_strategy", "placement_group", "fallback_strategy")


class OnNode(NamedTuple):
    """A scheduling strategy: run on this node. If it is not in the mesh and not required, run on another."""

    node: str
    is_required: bool = False

    def hard_constraints(self) -> tuple[str, ...]:
        """Return the constraints that the node must satisfy."""
        return (f"{NODE}{self.node}",) if self.is_required else ()

    def soft_constraints(self) -> tuple[str, ...]:
        """Return the constraints that the node should satisfy."""
        return () if self.is_required else (f"{NODE}{self.node}",)


@functools.lru_cache(16)
def _preloading(modules: tuple[str, ...]) -> type[Worker]:
    return type(Worker.__name__, (Worker,), {"__preload__": (Worker.__module__, *modules)})


class Placement:
    """The options of a pool's actors.

    Attributes:
        needs: The resources that one worker uses, or {} if the options tie the workers to certain hosts.
        is_automatic: The options leave the choice of hosts to the pool.
    """

    def __init__(self, options: Mapping[str, Any]) -> None:
        self._options = {"num_cpus": 0, "scheduling_strategy": "SPREAD", **options}
        self._use(_preloading(()))
        self._knows_work = False
        is_tied = any(options.get(name) for name in (*_STRATEGY_OPTIONS, "label_selector"))
        self.is_automatic = not is_tied and not any(options.get(name) for name in _PLACING_OPTIONS)
        task = as_task(self._classes[""]._options)
        self.needs = {} if is_tied else needs_of(replace(task, num_cpus=task.num_cpus or 1))  # it uses a CPU anyway

    def _use(self, cls: type[Worker]) -> None:
        factory: Any = remote(cls)
        self._classes = {"": factory.options(**self._options)}

    def prepare_for(self, *functions: Any) -> None:
        """Let each host import the heavy packages of the pool's first work once, for all its workers."""
        if not self._knows_work:
            self._knows_work = True
            if modules := internal.heavy_modules(functions):
                self._use(_preloading(tuple(modules)))

    def start(self, arguments: Callable[[], tuple[Any, ...]], node: str) -> Any:
        """Create a worker, on another node if this one has died."""
        if node not in self._classes:
            self._classes[node] = self._classes[""].options(scheduling_strategy=OnNode(node))
        cls = self._classes[node]
        cls._description = replace(cls._description, name=f"{POOL_CALL}Worker")
        worker = cls.remote(*arguments())
        return worker


def usable_cpus() -> dict[str, float]:
    """Return the CPUs of each node, without those that are leaving or in trouble, unless all are. May ask the node."""
    cpus = internal.node_cpus()
    members = internal.node_status()["members"] if len(cpus) > 1 else []
    avoided = {member["node"] for member in members if member["state"] != "alive" or member.get("problem")}
    return {node: count for node, count in cpus.items() if count and node not in avoided} or cpus
