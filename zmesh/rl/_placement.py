"""Places runners and learners on hosts that run this zmesh release, because other releases may behave differently."""

from typing import Any

from zmesh._api import cluster
from zmesh._version import __version__
from zmesh._wire import versions
from zmesh.exceptions import ConfigError
from zmesh.rl._learners import masks
from zmesh.rl.envs import Spaces
from zmesh.util.placement_group import get_current_placement_group
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy


def same_release_options(count: int, gpus: float, is_portable: bool = False) -> list[dict[str, Any]]:
    """Return options that bind each of `count` actors to a host of this release, or [] to leave them unbound.

    Bound actors reserve no CPUs, because they could not move to another host if theirs had none left.

    Args:
        count: The number of actors.
        gpus: The GPUs of each.
        is_portable: Whether they may run on another release if the hosts of this one cannot fit them.

    Raises:
        ConfigError: The hosts of this release cannot fit the actors.
    """
    members = [member for member in cluster._members() if member["state"] in ("alive", "suspect")]
    current = [member for member in members if versions.is_this_release(member.get("version", __version__))]
    if len(current) == len(members) or (gpus and get_current_placement_group()):  # the GPUs are already reserved
        return []
    resource = "GPU" if gpus else "CPU"
    slots = sorted(  # (actors per CPU or GPU on the host after adding this one, node ID)
        (number / total, member["node"])
        for member in current
        if (total := member["total"].get(resource, 0))
        for number in range(1, count + 1)
        if number * gpus <= total
    )
    if len(slots) >= count:
        strategies = (NodeAffinitySchedulingStrategy(node, soft=False) for _, node in slots[:count])
        return [{"num_cpus": 0, "scheduling_strategy": strategy} for strategy in strategies]
    if is_portable:
        return []
    raise ConfigError(f"the hosts with zmesh {__version__} have too few {resource}s for this algorithm; upgrade more")


def are_spaces_portable(spaces: Spaces) -> bool:
    """Return whether the previous release converts these observations and actions in the same way."""
    is_scaled_alike = spaces.is_discrete or (spaces.action.dtype.kind == "f" and spaces.action.is_bounded("both"))
    return is_scaled_alike and masks.KEY not in getattr(spaces.observation, "spaces", ())
