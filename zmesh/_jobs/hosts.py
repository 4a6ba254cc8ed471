"""Runs functions on hosts through their job managers, and moves the contents of jobs' files between them.

A manager sees its host's own file system, whatever the calling program shares.
"""

import contextlib
import functools
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from zmesh import actor
from zmesh._api import cluster, job_files
from zmesh._api import functions as api
from zmesh._jobs.record import Chunk
from zmesh.exceptions import ActorNotFoundError, MeshError

# Actors in a namespace that starts with "_" do not keep their host alive. A manager need not: its state is replicated.
NAMESPACE = "_zmesh"
REPLY_TIMEOUT_S = 60.0  # a host that takes longer for a question is left out
BATCH_BYTES = 4 << 20
BATCH_PARTS_MAX = 1000
BATCHES_IN_FLIGHT_MAX = 4

Advance = Callable[[int], None]
# Given a label and a number of bytes, shows a progress bar, and provides the function that advances it.
Progress = Callable[[str, int], contextlib.AbstractContextManager[Advance]]


def no_progress(label: str, nbytes: int) -> contextlib.AbstractContextManager[Advance]:
    """Show nothing."""
    return contextlib.nullcontext(lambda done: None)


def manager_name(node: str) -> str:
    """Return the actor name of a host's job manager."""
    return f"jobs on {node}"


def find_manager(node: str) -> Any:
    """Return the job manager of a host, or None if it has none."""
    try:
        return actor.get_actor(manager_name(node), NAMESPACE)
    except ActorNotFoundError:
        return None


def live_members() -> dict[str, dict[str, Any]]:
    """Return the live hosts, by node ID."""
    return {member["node"]: member for member in cluster._members() if cluster._is_alive(member)}


def connect(nodes: Iterable[str], get_manager: Callable[[str], Any] = find_manager) -> dict[str, Any]:
    """Return the managers of those hosts that have one and respond, by node ID."""
    managers: dict[str, Any] = dict.fromkeys(nodes)

    def ask_for(node: str) -> None:
        with contextlib.suppress(MeshError):
            managers[node] = get_manager(node)

    threads = [threading.Thread(target=ask_for, args=(node,), daemon=True) for node in managers]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return {node: manager for node, manager in managers.items() if manager is not None}


def ask[T](
    managers: Mapping[str, Any], function: Callable[..., T], *args: Any, timeout_s: float | None = REPLY_TIMEOUT_S
) -> tuple[dict[str, T], dict[str, Exception]]:
    """Run a function on several hosts. Return its results and its errors, each by node ID."""
    refs = {node: manager.call.remote(function, *args) for node, manager in managers.items()}
    results: dict[str, T] = {}
    errors: dict[str, Exception] = {}
    began_s = time.monotonic()
    for node, ref in refs.items():
        left_s = None if timeout_s is None else max(1.0, began_s + timeout_s - time.monotonic())
        try:
            results[node] = api.get(ref, timeout=left_s)
        except MeshError as error:
            errors[node] = getattr(error, "cause", None) or error
    return results, errors


def in_batches[T](
    parts: Iterable[T], size_of: Callable[[T], int], start: Callable[[list[T]], Any]
) -> Iterator[tuple[list[T], Any]]:
    """Start a call for each batch of parts, a few at a time, and yield the batches with their results, in order."""
    in_flight: deque[tuple[list[T], Any]] = deque()
    for batch in _batches(parts, size_of):
        in_flight.append((batch, start(batch)))
        if len(in_flight) == BATCHES_IN_FLIGHT_MAX:
            oldest, ref = in_flight.popleft()
            yield oldest, api.get(ref)
    for batch, ref in in_flight:
        yield batch, api.get(ref)


def _batches[T](parts: Iterable[T], size_of: Callable[[T], int]) -> Iterator[list[T]]:
    batch: list[T] = []
    nbytes = 0
    for part in parts:
        batch.append(part)
        nbytes += size_of(part)
        if nbytes >= BATCH_BYTES or len(batch) == BATCH_PARTS_MAX:
            yield batch
            batch, nbytes = [], 0
    if batch:
        yield batch


def size_of(chunks: Iterable[Chunk]) -> int:
    """Return the total size of some chunks."""
    return sum(size for _, size in chunks)


def store(target: Any, chunks: list[Chunk], read: Callable[[list[Chunk]], Any], advance: Advance) -> None:
    """Give chunks to a manager's host. `read` returns the contents of some, or a ref to them."""

    def start(batch: list[Chunk]) -> Any:
        return target.call.remote(job_files.chunks.write, read(batch))

    api.get(target.call.remote(job_files.chunks.evict, size_of(chunks)))
    for batch, _ in in_batches(chunks, lambda chunk: chunk[1], start):
        advance(size_of(batch))


def gather(target: Any, chunks: list[Chunk], advance: Advance = lambda done: None) -> None:
    """Make a manager's host fetch the chunks that it lacks from other hosts.

    Raises:
        MeshError: No live host has one of them, or they do not fit.
    """
    lacking = api.get(target.call.remote(job_files.chunks.missing, chunks))
    problem: Exception | None = None
    if lacking:
        for source in connect(live_members()).values():
            try:
                absent = api.get(source.call.remote(job_files.chunks.missing, lacking), timeout=REPLY_TIMEOUT_S)
                if present := [chunk for chunk in chunks if chunk in lacking and chunk not in absent]:
                    store(target, present, functools.partial(source.call.remote, job_files.chunks.read), advance)
            except MeshError as error:
                problem = getattr(error, "cause", None) or error
            else:
                if not (lacking := absent):
                    return
    if lacking:
        raise MeshError(f"the job's files cannot be fetched: {problem or 'no running host has them'}")


def gather_manifest(node: str, name: Chunk) -> job_files.manifest.Manifest:
    """On the host of a node, return a manifest after fetching it and all the contents that it names."""
    own_manager = find_manager(node)
    gather(own_manager, [name])
    manifest = job_files.manifest.decode(*job_files.chunks.read([name]))
    gather(own_manager, job_files.manifest.chunks_in(manifest))
    return manifest
