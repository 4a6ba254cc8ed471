"""Puts the actors that serve onto a host: its door, and a keeper for each application. They outlive the program.

On another host a task does it, in the environment of the program, so that modules and files of the program are there.
"""

import functools
from dataclasses import dataclass, replace
from typing import Any

import zmesh.serve.router as router
from zmesh import actor, api, cluster, remote_function
from zmesh.serve.config import HTTPOptions
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy


@dataclass(slots=True, frozen=True)
class Served:
    """An application, as each host gets it.

    Attributes:
        name: of the application.
        version: text that no other application or version has.
        born: when it was started; of two versions the later one wins.
        home: ID of the host on which it was started.
        digest: of its code; see zmesh.serve.run.
        deployments: [(packed class with its arguments, refs in them, heavy packages they need)]; the first has HTTP.
        prefix: of its paths; None: it has no HTTP.
        options: {deployment: its DeploymentOptions}, in the order of `deployments`.
        http: where hosts take requests.
        source: of the application; see Application.
        short: resources that the replicas of the version before have to give up; see room.py.
    """

    name: str
    version: str
    born: float
    home: str
    digest: str
    deployments: list[Any]
    prefix: str | None
    options: dict[str, Any]
    http: HTTPOptions
    source: dict[str, Any]
    short: frozenset[str]

    def keeper_on(self, host: str) -> str:
        """Return the name of the actor that keeps the application on a host."""
        return f"{self.name}-{self.version}-{host}"


def _make(cls: type[Any], name: str, host: str, *args: Any) -> Any:
    """Return an actor that lives as long as its host, or as this program if that has a node of its own.

    The actor of that name is taken if there is one.
    """
    session = api.auto_init()
    alone = session.information.get("private") and not session.information.get("relay")
    made = remote_function.remote(cls).options(
        name=name, namespace=router.NAMESPACE, lifetime=None if alone else "detached", max_restarts=-1,
        scheduling_strategy=NodeAffinitySchedulingStrategy(host), get_if_exists=True,
        max_concurrency=10_000, max_task_retries=-1, num_cpus=0,
    ).remote(*args)  # fmt: skip
    if alone:  # else the program would wait for calls that never end
        session.ending.append(functools.partial(actor.kill, made))
    return made


def door(http: HTTPOptions, host: str) -> Any:
    """Return the door of a host. It is made if there is none."""
    from zmesh.serve.running.door import Door

    return _make(Door, router.door_of(host), host, http)


def keeper(served: Served, host: str, opened: Any) -> Any:
    """Return the keeper of an application on a host, whose door is `opened`. It is made if there is none."""
    from zmesh.serve.hosts.keeper import Keeper

    return _make(Keeper, served.keeper_on(host), host, served, opened)


async def plant(served: Served, host: str) -> Any:
    """Do the same on another host, and return the keeper."""
    there = NodeAffinitySchedulingStrategy(host)
    return await remote_function.remote(_plant).options(num_cpus=0, scheduling_strategy=there).remote(served, host)


def moved(http: HTTPOptions, home: str, host: str) -> HTTPOptions:
    """Return the settings of one host for another, which has an address of its own."""
    addresses = {node["NodeID"]: node["NodeManagerAddress"] for node in cluster.nodes()}
    return replace(http, host=addresses[host]) if http.host == addresses.get(home) else http


def _plant(served: Served, host: str) -> Any:
    made = keeper(served, host, door(moved(served.http, served.home, host), host))
    api.get(made.__zmesh_ready__.remote())
    return made
