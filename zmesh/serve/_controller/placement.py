"""Distributes the replicas of a deployment over hosts. A pure function, which the leader evaluates for all hosts."""

from collections.abc import Mapping
from dataclasses import dataclass

UNLIMITED = 1_000_000  # the capacity of a host that has not yet failed to place a replica


@dataclass(slots=True, frozen=True)
class HostCapacity:
    """What a host runs, and can run, of one deployment.

    Attributes:
        running: Number of replicas that accept requests.
        capacity: Maximum number of replicas.
    """

    running: int = 0
    capacity: int = UNLIMITED


def shares(desired: int, hosts: Mapping[str, HostCapacity]) -> dict[str, int]:
    """Return {host: number of replicas to run now}, spreading them evenly and moving as few as possible.

    A replica that moves is stopped only once its replacement runs, so the sum may exceed `desired`.

    Args:
        hosts: At least one host, in order of preference.
    """
    share = dict.fromkeys(hosts, 0)
    ranked = sorted(hosts, key=lambda host: -hosts[host].running)
    for _ in range(desired):
        not_full = [host for host in ranked if share[host] < hosts[host].capacity]
        share[min(not_full or ranked[:1], key=share.__getitem__)] += 1
    missing = sum(max(0, share[host] - state.running) for host, state in hosts.items())
    for host, state in hosts.items():
        kept = min(missing, max(0, state.running - share[host]))
        share[host] += kept
        missing -= kept
    return share
