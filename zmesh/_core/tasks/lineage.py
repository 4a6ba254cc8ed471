"""Lineage reconstruction: an owner recovers lost results by rerunning the tasks that produced them.

    bytes lost --Missing--> owner's node --Missing--> owner: runs the task again, and what it needs first
                <--Fetched--             <--Resolve--

Reconstruction starts only when a process requests the object, because a copy may still exist. The owner keeps a lineage
record (the function and its arguments; `recipe` in the code) as long as the result, or any result derived from it, is
needed. A record does not keep its inputs alive: a freed input is recomputed too, under a new ID. Borrowed inputs and
inputs created by `put` cannot be recomputed, so a rerun is possible only while they are still referenced. Reruns and
ordinary retries share the limit max_retries. _core/objects/locations.py requests the reconstruction.

A small result always travels to its owner, where the death of no other host can affect it. That costs bandwidth, but a
rerun could change a value that other tasks have read. A reconstructed object keeps its ID, and copies from the first
run remain valid. Its old segment is never reused, in case it was not lost after all.

Source: ownership and lineage reconstruction, Wang et al., NSDI 2021.
"""

from collections.abc import Callable, Sequence
from itertools import islice
from typing import Any, ClassVar

from zmesh._base.dataclass import dataclass, field
from zmesh._core.effects import Effect, Send
from zmesh._core.object_values import error_text, is_lost, node_of, segment_key
from zmesh._core.objects.locations import Locations
from zmesh._core.objects.references import References
from zmesh._core.records import Entry, Handles, Inputs, Spec, Task
from zmesh._core.tasks.lifecycle import OwnedTasks
from zmesh._core.tasks.streams import is_abandoned
from zmesh._core.timers import Timers
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, ObjectID, node_peer, split_object_id
from zmesh._wire.messages import (
    ERROR,
    FAILURE_STATUSES,
    INLINE,
    PENDING,
    STORED,
    Failure,
    Location,
    LostArgument,
    Resolve,
)
from zmesh._wire.messages.objects import Forget, Missing, Remember, Seek

LINEAGE_BYTES_MAX = 64 * 1024 * 1024  # the limit on the total size of one process's lineage records
RECIPE_BYTES = 512  # the estimated size of a lineage record without its arguments
EVICT_AMONG = 16  # to free memory, the largest of this many oldest lineage records is evicted
SMALL_BYTES_MAX = 64 * 1024  # an internal input up to this size stands for an inline value, and is not worth evicting
_GONE_FROM = "its data is no longer on the node that stored it"
NO_LINEAGE = "it was put, came from an actor, or is an item of a stream that cannot be replayed"

Then = Callable[[Failure | None, float], None]  # called with the error (None on success) and the time


@dataclass(slots=True)
class RecipeResult:
    """A task input that has its own lineage record, and so can be recomputed after it was freed."""

    seq: int
    index: int


Source = Entry | RecipeResult  # a task input, as kept in a lineage record


@dataclass(slots=True)
class LineageRecord:
    """The data needed to rerun a task. If a rerun is impossible, `why` gives the reason and no arguments are kept."""

    seq: int
    spec: Spec
    depth: int
    attempt: int
    why: str = ""
    args: Any = None
    deps: list[Source] = field(default_factory=list)
    nested: list[Entry] = field(default_factory=list)  # refs inside the arguments; the record does not keep them alive
    large: Entry | None = None  # holds the serialized arguments, if they are in the object store
    internal: Sequence[Entry] = ()  # the stored `Inputs.internal`, which the record keeps alive
    nbytes: int = 0
    # The task's stored results that this process still references, by result index.
    entries: dict[int, Entry] = field(default_factory=dict)
    # For results that only borrowers still hold, maps the result's index to the node that stores the result.
    remembered: dict[int, NodeID] = field(default_factory=dict)
    items: int = 0  # the number of items yielded, if the task is a stream
    # The indexes of the stream items that a rerun must keep; all other items are freed as they arrive.
    kept_items: Sequence[int] = ()
    children: int = 0  # how many inputs of other lineage records are results of this task
    rerun: Task | None = None  # the rerun in progress
    wanted: dict[int, list[Then]] = field(default_factory=dict)  # callbacks that wait for lost results, by index
    gone: dict[NodeID, bool] = field(default_factory=dict)  # the nodes that stored the results in `wanted`

    @property
    def total_bytes(self) -> int:
        """The size of the record, including the internal inputs that it may share with others."""
        return self.nbytes + sum(int(entry.value[1]) for entry in self.internal)


class Lineage:
    """The lineage of one client's results, and the reconstructions in progress.

    Args:
        needed: Returns whether the mesh has other hosts. Only then can results be lost while this process lives.
    """

    def __init__(
        self,
        effects: list[Effect],
        timers: Timers,
        *,
        references: References,
        locations: Locations,
        tasks: OwnedTasks,
        needed: Callable[[], bool],
    ) -> None:
        self._effects = effects
        self._timers = timers
        self._references = references
        self._locations = locations
        self._tasks = tasks
        self._needed = needed
        self._recipes: dict[int, LineageRecord] = {}  # lineage records, by task seq
        self._runnable: dict[int, LineageRecord] = {}  # records of tasks that can be rerun, oldest first
        self._nbytes = 0  # the total size of the records in `_runnable`
        self._internal: dict[Entry, int] = {}  # how many records keep each internal input, which counts only once
        self._finished_runs: list[tuple[LineageRecord, float]] = []  # finished reruns that await `_finish`
        self._is_finishing = False  # whether `_ended` is running; keeps it from being re-entered
        # Lost borrowed objects, each with the callbacks that are waiting for it. The owner's node has been asked for
        # each object's new location.
        self._sought: dict[ObjectID, tuple[Entry, list[Then]]] = {}

    def __len__(self) -> int:
        return len(self._recipes)

    # Recording and evicting lineage.

    def record(self, task: Task, results: list[Entry]) -> None:
        """Record the lineage of a task's stored results, just before the task is resolved.

        Results of actor calls are never reconstructed, because they depend on the actor's state at the time.
        """
        if type(task) is not Task or not self._needed():
            return
        recipe = LineageRecord(task.seq, task.spec, task.depth, self._tasks.charged(task))
        recipe.entries = {entry.index: entry for entry in results}
        self._recipes[task.seq] = recipe
        name = task.spec.name
        if task.spec.num_returns < 0:
            recipe.items, recipe.kept_items = len(_results(task)), list(recipe.entries)
        if is_abandoned(task):
            recipe.why = f"the stream {name} was closed before its end, so it cannot be replayed"
        elif not task.spec.max_retries:
            recipe.why = f"{name} has max_retries=0"
        elif task.changed_input:
            recipe.why = f"{name} has changed {task.changed_input}, which it reads"
        else:
            self._keep(recipe, task)
            if recipe.total_bytes > LINEAGE_BYTES_MAX:
                # Evict an oversized record first, or `_trim` would needlessly evict older records to make room for it.
                self._evict(recipe)
            self._trim()

    def _keep(self, recipe: LineageRecord, task: Task) -> None:
        args = recipe.args = task.args
        args_seq: int | None = None
        if type(args) is bytes:
            nbytes = len(args)
        else:
            _, nbytes, _, args_seq = args
        recipe.nbytes = RECIPE_BYTES + nbytes
        if task.inputs is not None:
            self._keep_inputs(recipe, task.inputs, args_seq)
        for entry in recipe.internal:
            entry.refs += 1
            self._nbytes += 0 if entry in self._internal else entry.value[1]
            self._internal[entry] = self._internal.get(entry, 0) + 1
        self._runnable[recipe.seq] = recipe
        self._nbytes += recipe.nbytes

    def _keep_inputs(self, recipe: LineageRecord, inputs: Inputs, args_seq: int | None) -> None:
        """Record the objects that a task needs. `args_seq` identifies the one that holds its large arguments."""
        for entry in inputs.held:
            if entry.seq == args_seq and not _is_borrowed(entry):
                entry.refs += 1
                recipe.large = entry
            else:
                recipe.nested.append(entry)
        for entry in inputs.deps:
            parent = self._recipes.get(entry.seq)
            if entry.status == INLINE:
                recipe.deps.append(Entry(0, 0, INLINE, entry.value))
                recipe.nbytes += len(entry.value)
                recipe.nested += entry.share.inside if entry.share is not None else []
            elif parent is not None and parent.entries.get(entry.index) is entry:
                recipe.deps.append(RecipeResult(entry.seq, entry.index))
                parent.children += 1
            else:
                recipe.deps.append(entry)
        if inputs.internal:
            # One that contains refs is not kept, because lineage must not keep actors alive.
            stored = [entry for entry in inputs.internal if entry.status == STORED]
            recipe.internal = [entry for entry in stored if entry.share is None or not entry.share.inside]

    def _trim(self) -> None:
        while self._nbytes > LINEAGE_BYTES_MAX:
            oldest = islice(self._runnable.values(), EVICT_AMONG)
            self._evict(max(oldest, key=lambda recipe: recipe.total_bytes))

    def _evict(self, recipe: LineageRecord) -> None:
        recipe.why = (
            f"the lineage of {recipe.spec.name} was evicted: lineage took more than {LINEAGE_BYTES_MAX:,} bytes, or "
            "the store needed the space"
        )
        self._drop_unused(self._empty(recipe))

    def free_space(self) -> None:
        """Evict the lineage records whose arguments occupy the object store. Called when the store is full."""
        for recipe in list(self._runnable.values()):
            if recipe.large is not None or any(entry.value[1] > SMALL_BYTES_MAX for entry in recipe.internal):
                self._evict(recipe)

    def _empty(self, recipe: LineageRecord) -> list[LineageRecord]:
        """Release a lineage record's arguments, and return the records that it depended on."""
        if self._runnable.pop(recipe.seq, None) is None:
            return []
        self._nbytes -= recipe.nbytes
        parents = [self._recipes[source.seq] for source in recipe.deps if isinstance(source, RecipeResult)]
        for parent in parents:
            parent.children -= 1
        large, recipe.large = recipe.large, None
        recipe.args, recipe.deps, recipe.nested, recipe.nbytes = None, [], [], 0
        if large is not None:
            self._references.drop(large)
        internal, recipe.internal = recipe.internal, ()
        for entry in internal:
            self._internal[entry] -= 1
            if not self._internal[entry]:
                del self._internal[entry]
                self._nbytes -= entry.value[1]
            self._references.drop(entry)
        return parents

    def _drop_unused(self, todo: list[LineageRecord]) -> None:
        while todo:
            recipe = todo.pop()
            used = recipe.entries or recipe.remembered or recipe.children or recipe.rerun is not None
            if not used and self._recipes.get(recipe.seq) is recipe:
                todo += self._empty(recipe)
                del self._recipes[recipe.seq]

    def freed(self, entry: Entry, location: Location) -> None:
        """Handle the release of this process's last reference to a stored result.

        If the result was shared, other processes may still need it to be reconstructed. Its lineage record is then kept
        until the local node reports, in a Forget message, that no process holds the result.
        """
        recipe = self._recipes.get(entry.seq)
        if recipe is None or recipe.entries.get(entry.index) is not entry:
            return
        del recipe.entries[entry.index]
        if entry.share is not None and entry.share.promoted:
            recipe.remembered[entry.index] = node_of(location) if entry.status == STORED else b""
            self._effects.append(Send(self._references.node, Remember([self._references.oid(entry)])))
        self._drop_unused([recipe])

    def forget(self, oids: list[ObjectID]) -> None:
        """Stop keeping lineage for these results, which no process holds any longer."""
        for oid in oids:
            _, seq, index = split_object_id(oid)
            recipe = self._recipes.get(seq)
            if recipe is not None and recipe.remembered.pop(index, None) is not None:
                self._drop_unused([recipe])

    # Lost objects.

    def reconstruct(self, entry: Entry, location: Location, why: str, then: Then) -> None:
        """Reconstruct a stored object whose data is no longer at `location`, and pass the outcome to a callback.

        The callback, `then`, is never called synchronously. On success, the object already has its new location or
        value when the callback runs.
        """
        entry.refs += 1

        def on_done(failure: Failure | None, now: float) -> None:
            then(failure, now)
            self._references.drop(entry)

        if _is_borrowed(entry):
            self._seek(entry, location, on_done)
        else:
            self._timers.set(0.0, lambda now: self._reconstruct(entry, location, why, on_done, now))

    def _reconstruct(self, entry: Entry, location: Location, why: str, then: Then, now: float) -> None:
        recipe = self._recipes.get(entry.seq)
        if entry.status != STORED or segment_key(entry.value) != segment_key(location):
            then(None, now)  # the object has already been reconstructed
        elif recipe is None or recipe.entries.get(entry.index) is not entry:
            failure = self._lost(self._references.oid(entry), why, self._why_no_lineage(entry))
            streams = self._tasks.streams
            if not streams.await_item(
                entry, location, now, lambda replayed, at: then(None if replayed else failure, at)
            ):
                then(failure, now)
        else:
            self._want(recipe, entry.index, node_of(location), why, then, now)

    @staticmethod
    def _why_no_lineage(entry: Entry) -> str:
        if type(entry) is Task:
            return f"{entry.spec.name} created it when the mesh had one host, so no lineage was kept"
        return NO_LINEAGE

    def recover(self, entry: Entry, then: Then) -> None:
        """Recover an object that another process could not fetch.

        First try to copy the object to this host. If the data is lost, reconstruct the object.
        """
        location = entry.value
        if _is_borrowed(entry) or not self._locations.needs_transfer(entry):
            self.reconstruct(entry, location, _GONE_FROM, then)
            return
        entry.refs += 1

        def on_copied() -> None:
            status, value = self._locations.location(entry)
            if is_lost(status, value):
                self.reconstruct(entry, location, error_text(value), then)
            else:
                self._timers.set(0.0, lambda now: then(value if status == ERROR else None, now))
            self._references.drop(entry)

        self._locations.when_local([entry], on_copied)

    def _want(self, recipe: LineageRecord, index: int, stored_on: NodeID, why: str, then: Then, now: float) -> None:
        """Rerun a task to recover one of its results, along with the other results that were lost on the same node."""
        if recipe.rerun is None:
            chain = self._find_obstacle(recipe)
            if chain:
                then(self._lost(self._references.own_id(recipe.seq, index), why, chain), now)
                return
        recipe.wanted.setdefault(index, []).append(then)
        recipe.gone[stored_on] = True
        if recipe.rerun is None:
            self._start(recipe, now)

    @staticmethod
    def _lost(oid: ObjectID, why: str, chain: str) -> Failure:
        return "ObjectLostError", f"object {oid.hex()} is lost ({why}): {chain}", {}

    # Running tasks again.

    def _freed_inputs(self, recipe: LineageRecord) -> list[tuple[LineageRecord, int]]:
        """Return (lineage record, result index) for each input that was freed and must be recomputed first."""
        freed = []
        for source in recipe.deps:
            if isinstance(source, RecipeResult):
                parent, index = self._recipes[source.seq], source.index
                if index not in parent.entries and index not in parent.remembered:
                    freed.append((parent, index))
        return freed

    def _find_obstacle(self, recipe: LineageRecord) -> str | None:
        """Return the reason why the task cannot be rerun, or None if a rerun is possible.

        The reason includes the chain of dependencies that leads to the cause.
        """
        seen = {recipe.seq: True}
        todo = [(recipe, "")]
        while todo:
            current, chain = todo.pop()
            if current.rerun is not None:
                continue
            reason = self._reason(current)
            if reason:
                return f"{chain}{reason}"
            for parent, index in self._freed_inputs(current):
                if parent.seq not in seen:
                    seen[parent.seq] = True
                    oid = self._references.own_id(parent.seq, index).hex()
                    todo.append((parent, f"{chain}{current.spec.name} needs object {oid} to recompute it, and "))
        return None

    def _reason(self, recipe: LineageRecord) -> str | None:
        spec, name = recipe.spec, recipe.spec.name
        if recipe.why:
            return recipe.why
        if 0 < spec.max_retries <= recipe.attempt:
            return f"{name} was started {recipe.attempt + 1} times, the most that max_retries={spec.max_retries} allows"
        needs = [source for source in recipe.deps if isinstance(source, Entry)]
        for entry in (*needs, *recipe.nested):
            if not entry.refs:
                oid = self._references.oid(entry).hex()
                return f"{name} needs object {oid} to run again, which was put or borrowed, and has no ref left"
        return None

    def _start(self, recipe: LineageRecord, now: float) -> None:
        """Rerun a task. If any of its inputs have been freed, first rerun the tasks that produced those inputs."""
        todo = [recipe]
        started = []
        while todo:
            current = todo[-1]
            prerequisites = [parent for parent, _ in self._freed_inputs(current) if parent.rerun is None]
            if current.rerun is not None or not prerequisites:
                todo.pop()
                if current.rerun is None:
                    self._run(current, now)
                    started.append(current)
            else:
                todo += prerequisites
        for current in started:
            assert current.rerun is not None
            if current.rerun.status != PENDING:  # the rerun failed on submission, because one of its inputs had failed
                self._ended(current, now)

    def _run(self, recipe: LineageRecord, now: float) -> None:
        deps, borrowed = [], []
        for source in recipe.deps:
            if isinstance(source, Entry):
                deps.append(source)
                continue
            parent, index = self._recipes[source.seq], source.index
            if index in parent.entries:
                deps.append(parent.entries[index])
            elif index in parent.remembered:
                entry = self._locations.reclaim(self._references.own_id(parent.seq, index))
                deps.append(entry)
                borrowed.append(entry)
            else:
                assert parent.rerun is not None
                deps.append(_results(parent.rerun)[index])
        held = [*recipe.nested, *([recipe.large] if recipe.large is not None else [])]
        inputs = Inputs(deps, held) if deps or held else None
        recipe.attempt += 1
        task = Task(next(self._references.seqs), recipe.spec, recipe.args, recipe.depth)
        task.inputs, task.attempt = inputs, recipe.attempt
        if recipe.items:
            if not recipe.children:
                recipe.kept_items = [*recipe.entries, *recipe.remembered]
            self._tasks.streams.prepare_replay(task, recipe.items, recipe.kept_items)
        self._tasks.submit(task, now)
        recipe.rerun = task
        if recipe.rerun.status == PENDING:
            self._tasks.when_resolved(recipe.rerun, lambda then: self._ended(recipe, then))
        for entry in borrowed:
            self._references.drop(entry)

    def _ended(self, recipe: LineageRecord, now: float) -> None:
        """Process a finished rerun.

        If the rerun failed, the reruns that depend on it fail too, which calls this method again. Those nested calls
        only append to a list, so a long dependency chain cannot overflow the stack.
        """
        self._finished_runs.append((recipe, now))
        if self._is_finishing:
            return
        self._is_finishing = True
        for run in self._finished_runs:  # `_finish` may append to this list during the loop
            self._finish(*run)
        self._finished_runs.clear()
        self._is_finishing = False

    def _finish(self, recipe: LineageRecord, now: float) -> None:
        task, recipe.rerun = recipe.rerun, None
        assert task is not None
        noted = self._recipes.get(task.seq)
        recipe.attempt = task.attempt if noted is None else noted.attempt
        wanted, recipe.wanted = recipe.wanted, {}
        results = _results(task)
        if task.status not in FAILURE_STATUSES:
            for index in self._also_lost(recipe, wanted):
                self._adopt(recipe, index, results[index])
        recipe.gone.clear()
        for index, waiters in wanted.items():
            failure = self._failure(recipe, index, task)
            if failure is None:
                self._adopt(recipe, index, results[index])
            for then in waiters:
                then(failure, now)
        # The callbacks above have received a failed rerun's error, so do not also report it as unhandled.
        self._tasks.unhandled.mark_retrieved(task)
        for entry in [results[index] for index in recipe.kept_items] if recipe.items else results:
            self._references.drop(entry)
        self._drop_unused([recipe])

    def _also_lost(self, recipe: LineageRecord, wanted: dict[int, list[Then]]) -> list[int]:
        """Return the indexes of the task's other results that were stored on the same nodes as the lost results.

        Recovering these results in the same rerun avoids further reruns, each of which would use up a retry.
        """
        entries = {index: entry for index, entry in recipe.entries.items() if entry.status == STORED}
        remote = [index for index, entry in entries.items() if self._locations.needs_transfer(entry)]
        nodes = {index: node_of(entries[index].value) for index in remote} | recipe.remembered
        return [index for index, node in nodes.items() if node in recipe.gone and index not in wanted]

    def _failure(self, recipe: LineageRecord, index: int, task: Task) -> Failure | None:
        if task.status not in FAILURE_STATUSES:
            return None
        reason = error_text(task.value) if task.status == ERROR else "it raised an exception this time"
        oid = self._references.own_id(recipe.seq, index)
        return self._lost(
            oid, "its data is lost", f"{recipe.spec.name} was run again to recompute it, and failed: {reason}"
        )

    def _adopt(self, recipe: LineageRecord, index: int, recomputed: Entry) -> None:
        """Install a recomputed result as the original object's value, for every process that holds the object."""
        rerun_recipe = self._recipes.get(recomputed.seq)  # the rerun has recorded its own, redundant lineage
        if rerun_recipe is not None and rerun_recipe.entries.pop(recomputed.index, None) is not None:
            self._drop_unused([rerun_recipe])
        entry = recipe.entries.get(index)
        if entry is not None:
            self._locations.replace(entry, recomputed)
            if entry.status != STORED:
                recipe.entries.pop(index, None)
        else:
            if index in recipe.remembered:
                recipe.remembered[index] = node_of(recomputed.value) if recomputed.status == STORED else b""
            self._locations.hand_over(self._references.own_id(recipe.seq, index), recomputed)

    # Requests.

    def starved(self, task: Task, lost: list[LostArgument], now: float) -> None:
        """Recover the arguments that a worker could not fetch, and then requeue the task.

        Each element of `lost` is (key, segment, producer).
        """
        tried = {key if isinstance(key, bytes) else tuple(key): (segment, by) for key, segment, by in lost}
        inputs = task.inputs
        tickets = []
        if inputs is not None:
            for entry in (*inputs.deps, *inputs.held):
                if entry.status == STORED:
                    segment, _, producer = entry.value
                    if tried.pop(self._references.lend(entry), None) == (segment, producer):
                        tickets.append(self._ticket(entry))
        self._tasks.starved(task, tickets, now)

    def _ticket(self, entry: Entry) -> Entry:
        ticket = Entry(0)

        def on_done(failure: Failure | None, now: float) -> None:
            ticket.status, ticket.value = (INLINE, None) if failure is None else (ERROR, failure)
            self._tasks.entry_resolved(ticket, now)

        self.recover(entry, on_done)
        return ticket

    def missing(self, objects: list[Any], now: float) -> None:
        """Recover owned objects that a borrower could not fetch.

        Each element of `objects` is (ObjectID, segment, producer).
        """
        for oid, segment, producer in objects:
            _, seq, index = split_object_id(oid)
            recipe = self._recipes.get(seq)
            entry = self._references.own(seq, index)
            answer = self._answer(oid, entry)
            if entry is not None and entry.status == STORED and segment_key(entry.value) == (segment, producer):
                self.recover(entry, answer)
            elif entry is not None:
                answer(None, now)
            elif recipe is not None and index in recipe.remembered:
                # If the result has since moved to another node, its new location has already been sent.
                if recipe.remembered[index] == producer[:NODE_ID_BYTES]:
                    self._want(recipe, index, producer[:NODE_ID_BYTES], _GONE_FROM, answer, now)
            else:
                answer(self._lost(oid, _GONE_FROM, NO_LINEAGE), now)

    def _answer(self, oid: ObjectID, entry: Entry | None) -> Then:
        def answer(failure: Failure | None, now: float) -> None:
            del now
            if failure is not None:
                self._effects.append(Send(self._references.node, Resolve([(oid, ERROR, failure, [])])))
            elif entry is not None:
                self._references.report(entry)

        return answer

    # Borrowed objects.

    def _seek(self, entry: Entry, location: Location, then: Then) -> None:
        oid = entry.share.oid if entry.share is not None else None
        assert oid is not None
        known = self._sought.get(oid)
        if known is not None:
            _, waiters = known
            waiters.append(then)
            return
        self._sought[oid] = (entry, [then])
        segment, _, producer = location
        self._effects.append(Send(node_peer(oid[:NODE_ID_BYTES]), Missing([(oid, segment, producer)])))

    def fetched(self, objects: list[Any], now: float) -> None:
        """Handle a reply from an owner's node. The reply contains the new location or the error of each lost object."""
        for oid, status, value in objects:
            entry, waiters = self._sought.pop(oid, (None, []))
            if entry is not None:
                self._locations.moved_to(entry, status, value)
            for then in waiters:
                then(value if status == ERROR else None, now)

    def home_gone(self, node: NodeID) -> None:
        """Search for replicas of the lost objects whose owner's node is gone."""
        gone = [oid for oid in self._sought if oid[:NODE_ID_BYTES] == node]
        if gone:
            self._effects.append(Send(self._references.node, Seek(gone)))

    def lose_node(self, failure: Failure, now: float) -> None:
        """Handle the loss of the local node: fail pending requests, and drop lineage kept only for borrowers."""
        self.fetched([(oid, ERROR, failure) for oid in list(self._sought)], now)
        for recipe in list(self._recipes.values()):
            recipe.remembered.clear()
            self._drop_unused([recipe])

    def check(self) -> None:
        """Verify the tables; for tests and the simulator."""
        internal_bytes = sum(entry.value[1] for entry in self._internal)
        assert self._nbytes == sum(recipe.nbytes for recipe in self._runnable.values()) + internal_bytes
        assert self._nbytes <= LINEAGE_BYTES_MAX
        assert not self._finished_runs
        needed: dict[int, int] = {}
        for recipe in self._runnable.values():
            for source in recipe.deps:
                if isinstance(source, RecipeResult):
                    needed[source.seq] = needed.get(source.seq, 0) + 1
        for seq, recipe in self._recipes.items():
            assert recipe.children == needed.get(seq, 0), (recipe.children, needed.get(seq, 0))
            assert recipe.entries or recipe.remembered or recipe.children or recipe.rerun is not None
            assert bool(recipe.why) != (seq in self._runnable)
            assert not recipe.wanted or recipe.rerun is not None
            assert bool(recipe.wanted) == bool(recipe.gone)
            assert all(entry.refs or (entry.share is not None) for entry in recipe.entries.values())

    handles: ClassVar[Handles] = {
        Missing: lambda self, _, message, now: self.missing(message.objects, now),
        Forget: lambda self, _, message, now: self.forget(message.objects),
    }


def _is_borrowed(entry: Entry) -> bool:
    return entry.share is not None and entry.share.oid is not None


def _results(task: Task) -> list[Entry]:
    return [task] if task.outputs is None else task.outputs
