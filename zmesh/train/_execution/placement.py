"""Placement of ranks: how many fit in the cluster, their order, and the GPUs that each can see."""

from collections.abc import Mapping
from typing import Any

from zmesh._api import cluster
from zmesh.train.context import RankInfo


def count_fitting_ranks(bundle: Mapping[str, float], which: str) -> int:
    """Return the number of ranks that fit in the hosts' "total" or "available" resources."""
    status = cluster.status()
    members = [one for one in status.get("members", ()) if one["state"] == "alive" and one["total"]]
    return sum(
        int(min(member[which].get(name, 0.0) / amount for name, amount in bundle.items()))
        for member in members or [status["resources"]]
    )


def rank_order(found: list[dict[str, Any]]) -> list[int]:
    """Return the bundle indices in rank order: grouped by host, then sorted by GPU."""
    nodes = list(dict.fromkeys(one["node"] for one in found))
    gpus = [[(isinstance(gpu, str), gpu) for gpu in one["gpus"]] for one in found]  # indexes and names may be mixed
    return sorted(range(len(found)), key=lambda at: (nodes.index(found[at]["node"]), gpus[at], at))


def rank_infos(found: list[dict[str, Any]]) -> list[RankInfo]:
    """Return the `RankInfo` of each rank, in order."""
    nodes = [one["node"] for one in found]
    numbers = {node: number for number, node in enumerate(dict.fromkeys(nodes))}
    addresses = tuple(f"{one['address']}:{one['port']}" for one in found)
    places = []
    for rank, one in enumerate(found):
        node = one["node"]
        devices = tuple(map(_visible_gpus(found, one).index, one["gpus"]))
        local = nodes[:rank].count(node), nodes.count(node)
        places.append(RankInfo(rank, len(found), *local, numbers[node], devices, addresses))
    return places


def _visible_gpus(found: list[dict[str, Any]], rank: dict[str, Any]) -> list[int | str]:
    """Return the GPUs visible to a rank: as under torchrun, those of all ranks on its host if they can all share."""
    neighbors = [one for one in found if one["node"] == rank["node"]]
    sharing = neighbors if all(one["can_share_gpus"] for one in neighbors) else [rank]
    return list(dict.fromkeys(gpu for one in sharing for gpu in one["gpus"]))


def gpu_variables(found: list[dict[str, Any]], rank: dict[str, Any]) -> dict[str, str]:
    """Return the environment variables that set a rank's visible GPUs."""
    visible = _visible_gpus(found, rank)
    return dict.fromkeys(rank["gpu_variables"], ",".join(map(str, visible))) if visible else {}
