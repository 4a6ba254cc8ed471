"""Shuts a job down: its actors finish their calls, and its workers run `atexit` handlers and flush files."""

import contextlib
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from time import monotonic, sleep
from typing import Any

from zmesh._base.log import warn
from zmesh._base.own_work import OWN
from zmesh._base.tracebacks import ended_by_ctrl_c, ended_by_error
from zmesh._core.effects import Send
from zmesh._core.exit_limits import END_S, WRITES_END_S
from zmesh._core.host_names import node_text
from zmesh._core.output.lines import POOL_CALL
from zmesh._core.records import Creation, Entry, Task
from zmesh._core.shapes import host_of
from zmesh._runtime.reactor.waiter import Waiter
from zmesh._runtime.session.session import Session
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, PeerID, node_peer
from zmesh._wire.messages import INLINE, PENDING, AskLeftCalls, EndJob, NameWrites
from zmesh.exceptions import MeshError

ACTORS_END_S = 5.0  # actors get this long to finish their calls, and the same time again to exit
# How long actor calls may keep running after Ctrl-C. They are then interrupted and get ACTORS_END_S to clean up.
CTRL_C_TIMEOUT_S = 0.5
REPLY_TIMEOUT_S = 1.0  # how long to wait for the node to confirm that all workers have exited
CALLS_CHECK_S = 0.01  # how often to ask which calls the workers have left unfinished
WRITES_CHECK_S = 1.0  # how often to ask which shared files the remaining hosts are writing


def end_work(session: Session, other_nodes: Collection[NodeID]) -> None:
    """Stop the actors, tasks and workers of a job, and print their output.

    Wait up to ACTORS_END_S for actor calls to finish, up to ACTORS_END_S for actors to exit, and up to END_S for
    workers to exit. Processes that take longer are killed.

    Args:
        other_nodes: The other nodes whose workers must have exited on return. Elsewhere they exit after the driver.
    """
    try:
        if session.core.welcome is not None and session.core.specs.next_index:
            with contextlib.suppress(MeshError):  # the node has died, so there is nothing left to stop
                session.end_calls()
                _await_calls(session, other_nodes)
                _end_actors(session)
                _drop_tasks(session)
                _end_workers(session, other_nodes)
    finally:
        session.output.flush_at_exit()


def _await_calls(session: Session, other_nodes: Collection[NodeID]) -> None:
    """Wait for the driver's actor calls, and for those that its workers have made without waiting."""
    deadline = monotonic() + (CTRL_C_TIMEOUT_S if ended_by_ctrl_c() else ACTORS_END_S)
    own = _wait_until(session, deadline, session.core.unresolved.calls)
    _warn_dropped(_names(own), "unfinished calls were")
    left: Counter[str] = Counter()
    while monotonic() < deadline and not session.lost:
        tickets = _ask_nodes(session, other_nodes, AskLeftCalls)
        late = _wait_until(session, deadline, tickets.values)
        replies = [ticket.value for ticket in tickets.values() if ticket.status == INLINE]
        reported: Counter[str] = sum((Counter(reply.names) for reply in replies), Counter())
        left = left | reported if late else reported
        if left:
            sleep(CALLS_CHECK_S)
        elif not any(reply.has_ended for reply in replies):
            break
    _warn_dropped(left, "unfinished calls of its tasks or actors may have been")  # they run on while actors exit


def _ask_nodes(session: Session, other_nodes: Collection[NodeID], request: Callable[[int], Any]) -> dict[PeerID, Entry]:
    """Send a request to the local node and to those others that are alive. Return the ticket of each."""
    core = session.core
    with session.reactor.turn():
        members = map(host_of, core.victim.totals) if other_nodes else ()
        nodes = {core.node, *(node_peer(node) for node in members if node in other_nodes)}
        tickets = {node: core.tickets.ask() for node in nodes}
        core.effects.extend(Send(node, request(ticket.seq)) for node, ticket in tickets.items())
    return tickets


def _end_actors(session: Session) -> None:
    core, is_interrupted = session.core, ended_by_ctrl_c()

    def kill(creations: Iterable[Creation]) -> None:
        for creation in creations:
            core.unresolved.kill(creation.actor, monotonic(), no_restart=True, is_exit=True)

    def retire() -> list[Creation]:
        living = core.unresolved.retire_actors(monotonic(), interrupt=is_interrupted)
        if not is_interrupted:
            kill(creation for creation in living if creation.actor.open)
        return living

    late = _wait_until(session, monotonic() + ACTORS_END_S, retire)
    with session.reactor.turn():
        kill(late)


def _wait_until[T: Entry](session: Session, deadline: float, begin: Callable[[], Iterable[T]]) -> list[T]:
    """Call `begin` under the reactor's lock, and wait for the objects that it returns.

    Return the objects that are still pending at the deadline.
    """
    with session.reactor.turn():
        pending = list(begin())

    def is_done() -> bool:
        while pending and pending[-1].status != PENDING:
            pending.pop()
        return not pending or session.lost  # if the node has died, the pending objects will never finish

    # Wait with a custom condition. An ordinary wait would not do for an actor's creation task, because it returns when
    # the actor is ready for calls, not when the actor exits.
    session.wait_for(Waiter(1, condition=is_done), deadline)
    return [entry for entry in pending if entry.status == PENDING]


def _drop_tasks(session: Session) -> None:
    """Drop unfinished tasks with a warning, and print the task errors that were never retrieved with `get`."""
    core = session.core
    with session.reactor.turn() as now:
        dropped = core.unresolved.drop_tasks(now)
        core.tasks.unhandled.report_all()
    session.unseen.close()
    _warn_dropped(_names(dropped), "unfinished tasks were")


def _names(tasks: list[Task]) -> Counter[str]:
    """Count tasks by name, without the calls by which a pool manages its workers, which may still be starting."""
    specs = (task.spec for task in tasks)
    return Counter(spec.name for spec in specs if not (spec.name.startswith(POOL_CALL) and OWN in spec.options))


def _warn_dropped(dropped: Counter[str], what: str) -> None:
    if dropped and not ended_by_error():
        names = ", ".join(f"{count} of {name}" for name, count in dropped.items())
        advice = "To wait for them, keep their refs and call zmesh.get(refs) at the end"
        warn("session.dropped_work", f"the program exited, and {what} dropped: {names}. {advice}")


def _end_workers(session: Session, other_nodes: Collection[NodeID]) -> None:
    tickets = _ask_nodes(session, other_nodes, EndJob)
    deadline = monotonic() + END_S + REPLY_TIMEOUT_S
    if not other_nodes:
        _wait_until(session, deadline, tickets.values)
    elif _wait_until(session, monotonic() + WRITES_CHECK_S, tickets.values):
        _await_writers(session, tickets, deadline)


def _await_writers(session: Session, tickets: dict[PeerID, Entry], deadline: float) -> None:
    """Wait for the hosts that have not confirmed EndJob. One that writes shared files gets more time, and must."""
    writing: dict[PeerID, list[str]] = {}  # what each was last seen to write
    limit = deadline + WRITES_END_S
    while monotonic() < min(deadline, limit) and not session.lost:
        for node in [node for node, ticket in tickets.items() if ticket.status == PENDING]:
            if paths := _name_writes(session, node):
                writing[node], deadline = paths, monotonic() + 2 * END_S + REPLY_TIMEOUT_S
        if not _wait_until(session, monotonic() + WRITES_CHECK_S, tickets.values):
            break
    for node, paths in writing.items():
        if tickets[node].status != INLINE:
            host = node_text(node[:NODE_ID_BYTES])
            session.core.lost_writes += [f"{path} was still being written by {host}" for path in paths]


def _name_writes(session: Session, node: PeerID) -> list[str]:
    core = session.core
    with session.reactor.turn():
        ticket = core.tickets.ask()
        core.effects.append(Send(core.node, NameWrites(ticket.seq, [node[:NODE_ID_BYTES]])))
    _wait_until(session, monotonic() + END_S, lambda: [ticket])
    return list(ticket.value) if ticket.status == INLINE else []
