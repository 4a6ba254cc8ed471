"""Placement of ranks: how many fit in the cluster, their order, and the GPUs that each can see."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal

from zmesh._api import cluster
from zmesh.train.context import RankInfo


@dataclass(frozen=True, slots=True)
class ProcessInfo:
    """What a rank's process reports before ranks are assigned.

    Attributes:
        node: The ID of the process's node.
        address, port: Where other ranks can reach the process. The port was free when it was chosen.
        gpus: The IDs of the GPUs assigned to the process.
        gpu_variables: The environment variables that select the visible GPUs.
        can_share_gpus: Whether the process can be given access to the GPUs of the other ranks on its host.
    """

    node: str
    address: str
    port: int
    pid: int
    gpus: list[Any]
    gpu_variables: list[str]
    can_share_gpus: bool


def count_fitting_ranks(bundle: Mapping[str, float], kind: Literal["total", "available"]) -> int:
    """Return the number of ranks that fit in the hosts' "total" or "available" resources."""
    status = cluster.status()
    members = [member for member in status.get("members", ()) if member["state"] == "alive" and member["total"]]
    return sum(
        int(min(member[kind].get(name, 0.0) / amount for name, amount in bundle.items()))
        for member in members or [status["resources"]]
    )


def rank_order(processes: list[ProcessInfo]) -> list[int]:
    """Return the bundle indices in rank order: grouped by host, then sorted by GPU."""
    nodes = list(dict.fromkeys(process.node for process in processes))
    gpus = [[(isinstance(gpu, str), gpu) for gpu in process.gpus] for process in processes]  # IDs may be int or str
    return sorted(range(len(processes)), key=lambda index: (nodes.index(processes[index].node), gpus[index], index))


def rank_infos(processes: list[ProcessInfo]) -> list[RankInfo]:
    """Return the `RankInfo` of each rank, in order."""
    nodes = [process.node for process in processes]
    node_ranks = {node: number for number, node in enumerate(dict.fromkeys(nodes))}
    addresses = tuple(f"{process.address}:{process.port}" for process in processes)
    infos = []
    for rank, process in enumerate(processes):
        node = process.node
        devices = tuple(map(_visible_gpus(processes, process).index, process.gpus))
        local = nodes[:rank].count(node), nodes.count(node)
        infos.append(RankInfo(rank, len(processes), *local, node_ranks[node], devices, addresses))
    return infos


def _visible_gpus(processes: list[ProcessInfo], viewer: ProcessInfo) -> list[int | str]:
    """Return the GPUs visible to a rank: as under torchrun, those of all ranks on its host if they can all share."""
    neighbors = [process for process in processes if process.node == viewer.node]
    sharing = neighbors if all(process.can_share_gpus for process in neighbors) else [viewer]
    return list(dict.fromkeys(gpu for process in sharing for gpu in process.gpus))


def gpu_variables(processes: list[ProcessInfo], process: ProcessInfo) -> dict[str, str]:
    """Return the environment variables that set a rank's visible GPUs."""
    visible = _visible_gpus(processes, process)
    return dict.fromkeys(process.gpu_variables, ",".join(map(str, visible))) if visible else {}
