"""Manage autoscaling pools of hosts: the Python API behind `zmesh pool`. Functions can be called from any thread."""

import contextlib
import operator
import re
from typing import TYPE_CHECKING, Any

from zmesh._api.observer import Observer
from zmesh._wire.constraints import UNIT, is_constraint
from zmesh.exceptions import ConfigError

if TYPE_CHECKING:
    from zmesh._wire.messages.pools import Pool

_NAME = re.compile(r"(?!p$)[a-z]([a-z0-9-]{0,18}[a-z0-9])?")  # a host's name is the pool's name plus a number
_PROVIDER = re.compile(r"[\w.]+:[\w.]+")
_KEYS = {
    "name": str,
    "start": str,
    "stop": str,
    "provider": str,
    "resources": dict,
    "max": int,
    "min": int,
    "boot_s": (int, float),
    "idle_s": (int, float),
    "where": dict,
    "hosts": list,
}
_TYPE_NAMES = {str: "a string", int: "an integer", (int, float): "a number", dict: "a dict", list: "a list"}
_NEEDED = ("name", "start", "stop", "resources")
_HOSTS_MAX = 100_000
_SECONDS_MAX = 10**9


def apply(settings: dict[str, Any], node: str = "default") -> dict[str, Any]:
    """Create or update a pool.

    Args:
        settings: The pool's settings. The required keys are "name"; "start" and "stop", which are shell commands with
            the placeholders {id}, {up} and {host}; and "resources", the resources of one host. "provider" can replace
            "start" and "stop": it names a class as `module:name`, with the methods `start(id, up)` and `stop(id)`, and
            is imported on the pool's leader node. The optional keys are "min" and "max" (numbers of hosts; by default
            0, and the length of "hosts" or 1), "boot_s" (initial estimate of a host's boot time; 60 s), "idle_s" (idle
            time after which a host is stopped; 300 s), "where" (labels of the nodes that may run the commands) and
            "hosts" (the values of {host}, each used by one host at a time).
        node: Any node of the mesh.

    Returns:
        The pool, in the format of `list_pools`.

    Raises:
        ConfigError: A setting is missing, unknown or invalid.
        NotRunningError: The node is not running.
    """
    return _change(_checked(settings), node)


def resize(name: str, node: str = "default", *, least: int | None = None, most: int | None = None) -> dict[str, Any]:
    """Change the size limits of a pool.

    Args:
        name: The name of the pool.
        node: Any node of the mesh.
        least: The minimum number of hosts, or None to keep the current one.
        most: The maximum number of hosts, or None to keep the current one.

    Returns:
        The pool, in the format of `list_pools`.

    Raises:
        ConfigError: The pool does not exist, or a limit is invalid.
    """
    pool = _find(name, node)
    settings = pool | {"min": pool["min"] if least is None else least, "max": pool["max"] if most is None else most}
    return _change(_checked({key: settings[key] for key in _KEYS if key in settings}), node)


def remove(name: str, node: str = "default") -> None:
    """Stop a pool's hosts gracefully, and remove the pool once they are gone. Returns without waiting.

    Raises:
        ConfigError: The pool does not exist.
    """
    pool = _find(name, node)
    _change(_checked({key: pool[key] for key in _KEYS if key in pool}) | {"removed": True}, node)


def list_pools(node: str = "default") -> list[dict[str, Any]]:
    """List the pools of a mesh. A removed pool stays listed until its hosts have been stopped.

    Returns:
        One dict per pool, with its settings as in `apply` and three more keys. "decides" is the ID of the leader node.
            "why" explains what currently prevents the mesh from starting or stopping hosts, or is "". "members" has one
            dict per host, with "id", "state" ("ordered", "up", "leaving" or "stopping"), "since_s" (a Unix timestamp),
            "node", "host" and "said" (the last output of a failed command).
    """
    with contextlib.closing(Observer(node)) as observer:
        return [shown(pool) for pool in observer.pools()]


def _find(name: str, node: str) -> dict[str, Any]:
    found = {pool["name"]: pool for pool in list_pools(node)}
    if name not in found:
        raise ConfigError(f"there is no pool named {name!r}; existing pools: {', '.join(found) or 'none'}")
    return found[name]


def _change(settings: dict[str, Any], node: str) -> dict[str, Any]:
    from zmesh._runtime.connect import pools

    return shown(pools.change(node, settings))


def _checked(given: dict[str, Any]) -> dict[str, Any]:
    """Validate the settings of a pool, and return them as the fields of a PoolRequest."""
    _check_types(given)
    given = _with_commands(given)
    missing = [key for key in _NEEDED if not given.get(key)]
    if missing:
        raise ConfigError(f"the pool is missing required settings: {', '.join(missing)}")
    if not _NAME.fullmatch(given["name"]):
        raise ConfigError(
            "a pool name must have up to 20 characters from a-z, 0-9 and -, start with a letter, not end with -, and "
            f"not be p; got {given['name']!r}"
        )
    hosts = given.get("hosts", [])
    least, most = given.get("min", 0), given.get("max", len(hosts) or 1)
    if not 0 <= least <= most <= _HOSTS_MAX:
        raise ConfigError(
            f"a pool's limits must satisfy 0 <= min <= max <= {_HOSTS_MAX:,}; got min {least} and max {most}"
        )
    resources = given["resources"]
    _check_resources(resources)
    for key in ("boot_s", "idle_s"):
        if not 0 <= given.get(key, 0) <= _SECONDS_MAX:
            raise ConfigError(f"a pool's {key} must be between 0 and {_SECONDS_MAX:,} seconds; got {given[key]!r}")
    if "{host}" in given["start"] + given["stop"] and not hosts:
        raise ConfigError("the pool's commands use {host}: set `hosts` to the list of its values")
    return {
        "name": given["name"],
        "start": given["start"],
        "stop": given["stop"],
        "resources": {name: round(amount * UNIT) for name, amount in resources.items()},
        "most": most,
        "least": least,
        "boot_s": float(given.get("boot_s", 60.0)),
        "idle_s": float(given.get("idle_s", 300.0)),
        "where": [(str(label), str(value)) for label, value in given.get("where", {}).items()],
        "places": [str(host) for host in hosts],
    }


def _check_types(given: dict[str, Any]) -> None:
    for key, value in given.items():
        if key not in _KEYS:
            raise ConfigError(f"unknown pool setting {key!r}: the settings are {', '.join(_KEYS)}")
        if not isinstance(value, _KEYS[key]) or isinstance(value, bool):  # type: ignore[arg-type]
            raise ConfigError(f"the pool setting {key} must be {_TYPE_NAMES[_KEYS[key]]}; got {value!r}")


def _check_resources(resources: dict[str, Any]) -> None:
    if not all(type(amount) in (int, float) and 0 <= amount < 1e12 for amount in resources.values()):
        raise ConfigError(f"a pool's resources must be non-negative numbers, such as {{CPU = 16}}; got {resources!r}")
    if any(is_constraint(name) for name in resources):
        raise ConfigError("a pool's resources must not be constraints")


def _with_commands(given: dict[str, Any]) -> dict[str, Any]:
    """Return the settings, adding the start and stop commands that call the provider if there is one."""
    provider = given.get("provider")
    if provider is None:
        return given
    if not _PROVIDER.fullmatch(provider):
        raise ConfigError(f"a pool's provider must name a class as module:name; got {provider!r}")
    if other := [key for key in ("start", "stop", "hosts") if given.get(key)]:
        raise ConfigError(f"a pool cannot have both a provider and {other[0]}: remove one of them")
    call = f"zmesh pool provide {provider}"
    return given | {"start": f"{call} start {{id}} '{{up}}'", "stop": f"{call} stop {{id}}"}


def provide(provider: str, what: str, *words: str) -> None:
    """Call a provider's method, as the leader node of its pool does.

    Args:
        provider: A class or an object, as `module:name`.
        what: The name of the method: "start" or "stop".
        words: The arguments of the method.

    Raises:
        ConfigError: The provider cannot be imported or lacks the method.
    """
    import importlib

    module, _, name = provider.partition(":")
    try:
        found = operator.attrgetter(name)(importlib.import_module(module))
        method = getattr(found() if isinstance(found, type) else found, what)
    except (ImportError, AttributeError, ValueError) as error:
        raise ConfigError(f"cannot use the provider {provider!r}: {error}") from error
    method(*words)


def shown(pool: "Pool") -> dict[str, Any]:
    """Convert a pool message to the format of `list_pools`."""
    from zmesh._core.autoscaling.policy import Host

    return {
        "name": pool.name,
        "start": pool.start,
        "stop": pool.stop,
        "resources": {name: amount / UNIT for name, amount in pool.resources.items()},
        "max": pool.most,
        "min": pool.least,
        "boot_s": pool.boot_s,
        "idle_s": pool.idle_s,
        "where": dict(pool.where),
        "hosts": list(pool.places),
        "decides": pool.keepers[0].hex() if pool.keepers else "",
        "why": pool.why,
        "members": [
            {
                "id": f"{pool.name}-{host.number}",
                "state": host.state,
                "since_s": host.since_s,
                "node": host.node.hex(),
                "host": host.machine,
                "said": host.error,
            }
            for host in (Host(*row) for row in pool.hosts)
        ],
    }
