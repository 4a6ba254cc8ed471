"""Finds the queued tasks whose results will be combined with that of a given task."""

from collections.abc import Collection, Mapping
from itertools import islice
from math import inf
from typing import Any

from zmesh._core.object_values import node_of
from zmesh._core.records import WAITING, Entry, Task
from zmesh._core.tasks.queues import Site, Thief
from zmesh._wire.ids import NodeID
from zmesh._wire.messages import STORED

LEVELS_MAX = 16  # how many consumers above a task are examined
SHARED_INPUTS_MAX = 8  # a consumer with more inputs than this, beside its relatives, is too wide to be examined
READERS_MAX = 4  # a result with more readers than this is needed on many hosts, wherever it is made
# A search may visit this many tasks for each level and each relative that it has found. Otherwise each input of a long
# fold, `total = add(total, part)`, would follow the whole chain.
VISITS_PER_RELATIVE = 8

Dependents = Mapping[int, Mapping[Any, int]]  # see OwnedTasks.dependents


def relatives_of(
    task: Task, count_max: int, dependents: Dependents, producers: Mapping[int, Task]
) -> tuple[list[Task], NodeID]:
    """Find the largest subgraph around a queued task that has at most `count_max` further sources.

    The search goes from the task to the consumer that combines it with the fewest others, and from there down to those,
    then to that consumer's consumer, and so on. Near relatives thus come first, and no subgraph is split.

    Args:
        producers: The unresolved tasks that have several results, by seq.

    Returns:
        The other sources that are in the same list as the task, and the host of the nearest source that has one.
    """
    queued: list[Task] = []
    hosts: list[NodeID] = []
    seen: dict[Entry, None] = {task: None}
    current = task
    for level in range(1, LEVELS_MAX + 1):
        consumer = _narrowest_consumer(current, dependents)
        if consumer is None:
            break
        seen[consumer], current = None, consumer
        if _width(consumer) == inf:  # a link of a chain has no other sources
            continue
        todo: list[Entry] = [consumer]
        accepted = len(queued), len(hosts)
        while todo and len(queued) + len(hosts) <= count_max:
            other = todo.pop()
            if isinstance(other, Task) and other.queued_in is task.queued_in:
                queued.append(other)
            elif host := _host_of(other, dependents):
                hosts.append(host)
            elif isinstance(other, Task) and other.state is WAITING and other.inputs is not None:
                is_fruitless = len(seen) - len(todo) > VISITS_PER_RELATIVE * (1 + level + len(queued))
                if is_fruitless or len(other.inputs.deps) > count_max + SHARED_INPUTS_MAX:
                    todo.append(other)
                    break
                sources = (_producer(dep, producers) or dep for dep in reversed(other.inputs.deps))
                unseen = {source: None for source in sources if source not in seen}
                seen |= unseen
                todo += unseen
        if todo or len(queued) + len(hosts) > count_max:
            del queued[accepted[0] :], hosts[accepted[1] :]
            break
    return queued, hosts[0] if hosts else b""


def _host_of(entry: Entry, dependents: Dependents) -> NodeID:
    """Return where a result is or will be stored, unless it has many readers, which may be anywhere."""
    if entry.status == STORED:
        return node_of(entry.value) if entry.refs <= 1 + READERS_MAX else b""  # one ref is the program's
    if not isinstance(entry, Task) or not 1 <= len(dependents.get(id(entry), ())) <= READERS_MAX:
        return b""
    place = entry.queued_in or entry.thief
    return place.host if isinstance(place, Site | Thief) else b""


def has_consumer(task: Task, dependents: Dependents) -> bool:
    """Return whether anything waits for a task's first result."""
    return id(task.outputs[0] if task.outputs else task) in dependents


def _narrowest_consumer(task: Task, dependents: Dependents) -> Task | None:
    waiting: Collection[Any] = dependents.get(id(task.outputs[0] if task.outputs else task), ())
    if len(waiting) == 1:
        (only,) = waiting
        return only if type(only) is Task else None
    return min(islice((other for other in waiting if type(other) is Task), READERS_MAX), key=_width, default=None)


def _width(consumer: Task) -> float:
    """Return how many inputs a task combines, or infinity if it has only one."""
    count = 0 if consumer.inputs is None else len(consumer.inputs.deps)
    return count if count > 1 else inf


def _producer(entry: Entry, producers: Mapping[int, Task]) -> Task | None:
    if isinstance(entry, Task):
        return entry
    task = producers.get(entry.seq)
    return task if task is not None and (task.outputs or [])[entry.index : entry.index + 1] == [entry] else None
