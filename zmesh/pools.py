"""Pools of hosts that a mesh starts and stops by itself: the functions behind `zmesh pool`, for scripts. Any thread."""

import contextlib
import operator
import re
from typing import TYPE_CHECKING, Any

from zmesh.exceptions import ConfigError
from zmesh.observer import Observer
from zmesh.wire.constraints import UNIT, is_constraint

if TYPE_CHECKING:
    from zmesh.wire.messages.pools import Pool

_NAME = re.compile(r"(?!p$)[a-z]([a-z0-9-]{0,18}[a-z0-9])?")  # with the number of a host it is the name of that, too
_PROVIDER = re.compile(r"[\w.]+:[\w.]+")
_KEYS = {
    "name": str, "start": str, "stop": str, "provider": str, "resources": dict, "max": int, "min": int,
    "boot_s": (int, float), "idle_s": (int, float), "where": dict, "hosts": list,
}  # fmt: skip
_NEEDED = ("name", "start", "stop", "resources")
_HOSTS_MAX = 100_000
_SECONDS_MAX = 10**9


def apply(settings: dict[str, Any], node: str = "default") -> dict[str, Any]:
    """Make a pool, or give one other settings, and return it as `list_pools` does.

    Args:
        settings: "name"; "start" and "stop", shell commands in which {id}, {up} and {host} are replaced; "resources" of
            one host. "provider" takes the place of "start" and "stop": a class as `module:name`, with methods
            `start(id, up)` and `stop(id)`, which is imported on the node that decides. Optional: "max" and "min"
            (hosts), "boot_s" (how long one takes to come, at first), "idle_s" (after which it is stopped), "where"
            (labels of the nodes that may run the commands), "hosts" (the values of {host}, each for one at a time).
        node: any node of the mesh.

    Raises:
        ConfigError: a setting is missing, unknown or invalid.
        NotRunningError: there is no such node.
    """
    return _change(_checked(settings), node)


def resize(name: str, node: str = "default", *, least: int | None = None, most: int | None = None) -> dict[str, Any]:
    """Change how many hosts a pool has at least and at most, and return it.

    Raises:
        ConfigError: there is no such pool, or a number makes no sense.
    """
    pool = _find(name, node)
    settings = pool | {"min": pool["min"] if least is None else least, "max": pool["max"] if most is None else most}
    return _change(_checked({key: settings[key] for key in _KEYS if key in settings}), node)


def remove(name: str, node: str = "default") -> None:
    """Stop all hosts of a pool in good order, and forget it when they are gone. Does not wait.

    Raises:
        ConfigError: there is no such pool.
    """
    pool = _find(name, node)
    _change(_checked({key: pool[key] for key in _KEYS if key in pool}) | {"removed": True}, node)


def list_pools(node: str = "default") -> list[dict[str, Any]]:
    """Return a dict for each pool: its settings as in `apply`, "decides" (NodeID), "members" and "why".

    A pool that was removed is listed as long as its stop command fails for a host.

    "why" says what keeps the mesh from starting and stopping hosts just now, "" if nothing does. "members" has a dict
    for each host: "id", "state" ("ordered", "up", "leaving" or "stopping"), "since_s" (since 1970), "node", "host" and
    "said", the last words of a command that failed.
    """
    with contextlib.closing(Observer(node)) as observer:
        return [shown(pool) for pool in observer.pools()]


def _find(name: str, node: str) -> dict[str, Any]:
    found = {pool["name"]: pool for pool in list_pools(node)}
    if name not in found:
        raise ConfigError(f"there is no pool named {name!r}; there are: {', '.join(found) or 'none'}")
    return found[name]


def _change(settings: dict[str, Any], node: str) -> dict[str, Any]:
    from zmesh.runtime.connect import pools

    return shown(pools.change(node, settings))


def _checked(given: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of PoolRequest for the settings of a pool."""
    for key, value in given.items():
        if key not in _KEYS:
            raise ConfigError(f"a pool has no setting {key!r}: it has {', '.join(_KEYS)}")
        if not isinstance(value, _KEYS[key]) or isinstance(value, bool):  # type: ignore[arg-type]
            raise ConfigError(f"{key} of a pool must not be {value!r}")
    given = _with_commands(given)
    missing = [key for key in _NEEDED if not given.get(key)]
    if missing:
        raise ConfigError(f"the pool lacks {', '.join(missing)}")
    if not _NAME.fullmatch(given["name"]):
        raise ConfigError(
            f"the name of a pool has up to 20 of a-z, 0-9 and -, begins with a letter, and is not p: {given['name']!r}"
        )
    hosts = given.get("hosts", [])
    least, most = given.get("min", 0), given.get("max", len(hosts) or 1)
    if not 0 <= least <= most <= _HOSTS_MAX:
        raise ConfigError(f"a pool has from min to max hosts, at most {_HOSTS_MAX:,}: not {least} to {most}")
    resources = given["resources"]
    if not all(type(amount) in (int, float) and 0 <= amount < 1e12 for amount in resources.values()):
        raise ConfigError(f"resources of a pool are amounts, such as {{CPU = 16}}, not {resources!r}")
    for key in ("boot_s", "idle_s"):
        if not 0 <= given.get(key, 0) <= _SECONDS_MAX:
            raise ConfigError(f"{key} of a pool is from 0 to {_SECONDS_MAX:,} seconds, not {given[key]!r}")
    if any(is_constraint(name) for name in resources):
        raise ConfigError("resources of a pool must not be constraints")
    if "{host}" in given["start"] + given["stop"] and not hosts:
        raise ConfigError("the commands name {host}: give `hosts`, a list of what it stands for")
    return {
        "name": given["name"], "start": given["start"], "stop": given["stop"],
        "resources": {name: round(amount * UNIT) for name, amount in resources.items()},
        "most": most, "least": least,
        "boot_s": float(given.get("boot_s", 60.0)), "idle_s": float(given.get("idle_s", 300.0)),
        "where": [(str(label), str(value)) for label, value in given.get("where", {}).items()],
        "places": [str(host) for host in hosts],
    }  # fmt: skip


def _with_commands(given: dict[str, Any]) -> dict[str, Any]:
    """Return the settings with the commands that call a provider, if one is given."""
    provider = given.get("provider")
    if provider is None:
        return given
    if not _PROVIDER.fullmatch(provider):
        raise ConfigError(f"the provider of a pool is a class, as module:name, not {provider!r}")
    if other := [key for key in ("start", "stop", "hosts") if given.get(key)]:
        raise ConfigError(f"a pool has a provider or {other[0]}, not both: the provider says what happens")
    call = f"zmesh pool provide {provider}"
    return given | {"start": f"{call} start {{id}} '{{up}}'", "stop": f"{call} stop {{id}}"}


def provide(provider: str, what: str, *words: str) -> None:
    """Call a provider as the node does that decides for its pool.

    Args:
        provider: a class, or an object, as `module:name`.
        what: "start" or "stop", the name of its method; `words` are what that gets.

    Raises:
        ConfigError: there is no such class, or it lacks the method.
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
    """Return a pool as `list_pools` does."""
    return {
        "name": pool.name, "start": pool.start, "stop": pool.stop,
        "resources": {name: amount / UNIT for name, amount in pool.resources.items()},
        "max": pool.most, "min": pool.least, "boot_s": pool.boot_s, "idle_s": pool.idle_s,
        "where": dict(pool.where), "hosts": list(pool.places), "decides": pool.keepers[0].hex() if pool.keepers else "",
        "why": pool.why,
        "members": [
            dict(zip(("id", "state", "since_s", "node", "host", "said"), row, strict=True))
            for row in ((f"{pool.name}-{one[0]}", *one[1:3], one[3].hex(), *one[4:6]) for one in pool.hosts)
        ],
    }  # fmt: skip
