"""Lineage reconstruction in one owner: what is recorded, what is rerun, and the errors when that is impossible."""

from typing import Any

import pytest

from zmesh._core.effects import Effect, Recycle, Send, UnhandledError
from zmesh._core.records import Entry, Inputs, Spec, Task
from zmesh._core.roles.client import ClientCore
from zmesh._core.roles.worker import WorkerCore
from zmesh._core.tasks import lineage
from zmesh._core.tasks.lifecycle import STARVED_MAX
from zmesh._core.timers import Timers
from zmesh._wire import messages as m
from zmesh._wire.codec import decode, encode
from zmesh._wire.ids import node_peer, object_id
from zmesh._wire.messages.objects import Forget, Missing, Remember, Seek

US, FAR, THIRD = b"us......", b"far.....", b"third..."
NODE = node_peer(US)
D = US + b"driver.d"
NEAR, MAKER, OTHER_MAKER = US + b"worker.n", FAR + b"worker.m", FAR + b"worker.o"
STRANGER = THIRD + b"driver.s"
CPU = {"CPU": m.UNIT}
LOST = ("ObjectLostError", "its host is gone", {})


class Owner:
    """A driver with a worker on its own host and one on another."""

    core: Any

    def __init__(self) -> None:
        self.now = 0.0
        self.segments = 100
        self.core = ClientCore(D, [], Timers(), lambda status: (None, "SIGKILL", "was killed"))
        self.receive(NODE, m.MembersChanged([CPU, CPU]))
        self.spec = self.core.new_spec(D, "f", CPU)
        self.epoch = 0

    def receive(self, peer: bytes, message: Any) -> None:
        self.core.receive(peer, decode(encode(message)), self.now)
        self.core.check()

    def tick(self) -> None:
        self.core.timers.tick(self.now)
        self.core.check()

    def take_sent(self, to: bytes, kind: type[Any] = object) -> list[Any]:
        """Return and clear the messages sent to a peer, except demands."""
        messages = [e.message for e in self.core.effects if isinstance(e, Send) and e.to == to]
        self.core.effects[:] = [e for e in self.core.effects if not (isinstance(e, Send) and e.to == to)]
        return [message for message in messages if isinstance(message, kind) and not isinstance(message, m.Demand)]

    def steal(self, peer: bytes = MAKER) -> None:
        self.epoch += 1
        self.receive(peer, m.Steal(self.epoch, CPU, 0.05))

    def submit(self, *deps: Entry, spec: Spec | None = None, args: Any = b"args", held: Any = ()) -> Task:
        inputs = Inputs(list(deps), list(held)) if deps or held else None
        task: Task = self.core.submission.submit(spec or self.spec, args, inputs, 0, self.now)
        return task

    def place(self, producer: bytes = MAKER) -> Any:
        self.segments += 1
        return (self.segments, 100_000, producer)

    def done(self, task: Any, status: int = m.STORED, value: Any = None, peer: bytes = MAKER, inside: Any = ()) -> None:
        value = self.place(peer) if value is None else value
        seq, attempt = (task.seq, task.attempt) if isinstance(task, Task) else task
        self.receive(peer, m.Done([(seq, attempt, status, value, *([list(inside)] if inside else []))], [], []))

    def result(self, *deps: Entry, **call: Any) -> Task:
        """Return a task whose result is stored on the remote host."""
        if MAKER not in self.core.victim.thieves:
            self.steal()
        task = self.submit(*deps, **call)
        self.done(task)
        assert task.status == m.STORED
        return task

    def lose(self) -> None:
        """The other host dies."""
        self.receive(NODE, m.NodeGone(FAR, "killed"))
        self.take_sent(NODE)
        self.core.effects.clear()

    def localize(self, *entries: Entry) -> Any:
        ticket = self.core.locations.localize(list(entries))
        self.core.check()
        return ticket

    def pulls_fail(self) -> list[bytes]:
        """Fail every pending pull, and return the IDs of the objects."""
        asked = [request for pull in self.take_sent(NODE, m.Pull) for request in pull.objects]
        for oid, *_ in asked:
            self.receive(NODE, m.Pulled([(oid, m.ERROR, LOST)]))
        self.tick()
        return [oid for oid, *_ in asked]

    def start_reconstruction(self, *wanted: Entry) -> tuple[int, int]:
        """Kill the remote host and request these objects. Return (seq, attempt) of the rerun."""
        self.lose()
        self.localize(*wanted)
        self.pulls_fail()
        self.steal(NEAR)
        [(seq, attempt, _)] = self.work()
        return seq, attempt

    def work(self, peer: bytes = NEAR) -> list[Any]:
        """Return the tasks a thief was sent: [(seq, attempt, dependencies), ...]."""
        return [(task[0], task[1], list(task[5:])) for work in self.take_sent(peer, m.Work) for task in work.tasks]

    def oid(self, entry: Entry) -> bytes:
        oid: bytes = self.core.references.oid(entry)
        return oid

    def failure(self, entry: Entry) -> str:
        status, value = self.core.locations.location(entry)
        assert (status, value[0]) == (m.ERROR, "ObjectLostError")
        return str(value[1])


@pytest.fixture
def owner() -> Owner:
    return Owner()


def test_lost_result_is_reconstructed_on_demand_with_the_same_id(owner: Owner) -> None:
    task = owner.result()
    oid = owner.oid(task)
    owner.lose()
    assert owner.core.effects == [], "nobody wants it yet"
    ticket = owner.localize(task)
    assert owner.pulls_fail() == [oid]
    owner.steal(NEAR)
    [(seq, attempt, _)] = owner.work()
    assert attempt == 1, "a second start counts"
    owner.done((seq, attempt), peer=NEAR, value=(7, 100_000, NEAR))
    assert ticket.status == m.INLINE
    assert task.value == (7, 100_000, NEAR)
    assert owner.oid(task) == oid
    assert owner.localize(task) is None
    owner.core.references.drop(task)
    assert m.FreeSegments([(NEAR, 7, True)]) in owner.take_sent(NODE)
    assert not owner.core.lineage


def test_local_copy_avoids_reconstruction(owner: Owner) -> None:
    task = owner.result()
    owner.lose()
    ticket = owner.localize(task)
    [pull] = owner.take_sent(NODE, m.Pull)
    owner.receive(NODE, m.Pulled([(pull.objects[0][0], m.STORED, (9, 100_000, NODE))]))
    owner.tick()
    assert ticket.status == m.INLINE
    assert not owner.core.tasks.open


def test_freed_inputs_are_reconstructed_first(owner: Owner) -> None:
    first = owner.result()
    second = owner.result(first)
    third = owner.result(second, first)
    for task in (first, second):
        owner.core.references.drop(task)
    assert len(owner.core.lineage) == 3
    owner.lose()
    owner.localize(third)
    owner.pulls_fail()
    owner.steal(NEAR)
    for _ in range(3):
        [(seq, attempt, _)] = owner.work()
        owner.done((seq, attempt), peer=NEAR)
    assert third.value[2] == NEAR
    owner.core.references.drop(third)
    assert not owner.core.lineage
    freed = [one for message in owner.take_sent(NODE, m.FreeSegments) for one in message.segments if one[0] == NEAR]
    assert len(freed) == 3, "and their bytes with them"


def test_inline_inputs_are_kept_in_the_lineage(owner: Owner) -> None:
    owner.steal()
    small = owner.submit()
    owner.done(small, m.INLINE, b"small")
    task = owner.result(small)
    owner.core.references.drop(small)
    owner.lose()
    owner.localize(task)
    owner.pulls_fail()
    owner.steal(NEAR)
    [(_, _, deps)] = owner.work()
    assert deps == [[(m.INLINE, b"small", None)]]


def test_rerun_with_multiple_returns_replaces_only_lost_results(owner: Owner) -> None:
    spec = owner.core.new_spec(D, "many", CPU, num_returns=3)
    owner.steal()
    task = owner.submit(spec=spec)
    places = [(1, 100_000, MAKER), (2, 100_000, NEAR)]
    owner.done(task, m.MANY, [(m.STORED, places[0], []), (m.STORED, places[1], []), (m.INLINE, b"x", [])])
    outputs = task.outputs
    assert outputs is not None
    seq, attempt = owner.start_reconstruction(*outputs)
    again = [(m.STORED, (3, 100_000, NEAR), []), (m.STORED, (4, 100_000, NEAR), []), (m.INLINE, b"x", [])]
    owner.done((seq, attempt), m.MANY, again, peer=NEAR)
    assert [output.value for output in outputs] == [(3, 100_000, NEAR), (2, 100_000, NEAR), b"x"]
    assert m.FreeSegments([(NEAR, 4, True)]) in owner.take_sent(NODE)


def pair(owner: Owner, *, spec: Any = None) -> tuple[Task, list[Entry]]:
    """A task with two results on the other host."""
    owner.steal()
    task = owner.submit(spec=spec or owner.core.new_spec(D, "pair", CPU, num_returns=2, max_retries=1))
    owner.done(task, m.MANY, [(m.STORED, (1, 100_000, MAKER), []), (m.STORED, (2, 100_000, MAKER), [])])
    assert task.outputs is not None
    return task, task.outputs


AGAIN = [(m.STORED, (3, 100_000, NEAR), []), (m.STORED, (4, 100_000, NEAR), [])]


def test_one_rerun_restores_all_results_lost_with_the_same_node(owner: Owner) -> None:
    """A rerun per result would use a retry each, so max_retries=1 would recover only the first."""
    _, outputs = pair(owner)
    seq, attempt = owner.start_reconstruction(outputs[0])
    owner.done((seq, attempt), m.MANY, AGAIN, peer=NEAR)
    assert [output.value for output in outputs] == [(3, 100_000, NEAR), (4, 100_000, NEAR)]
    assert owner.localize(*outputs) is None
    assert not owner.work()
    for output in outputs:
        owner.core.references.drop(output)
    assert not owner.core.lineage


def test_reconstructing_one_return_value_also_restores_a_borrowed_sibling_return_value(owner: Owner) -> None:
    _, outputs = pair(owner)
    first, second = outputs
    oid = owner.oid(second)
    owner.core.nested.promote([second])
    owner.core.references.drop(second)
    seq, attempt = owner.start_reconstruction(first)
    owner.take_sent(NODE)
    owner.done((seq, attempt), m.MANY, AGAIN, peer=NEAR)
    assert m.Resolve([(oid, m.STORED, (4, 100_000, NEAR), [])]) in owner.take_sent(NODE)
    owner.receive(NODE, Missing([(oid, 2, MAKER)]))  # this request crossed the Resolve
    assert not owner.work()
    owner.receive(NODE, Forget([oid]))
    owner.core.references.drop(first)
    assert not owner.core.lineage


def test_rerun_does_not_replace_another_return_value_that_has_a_local_copy(owner: Owner) -> None:
    _, outputs = pair(owner)
    owner.localize(outputs[1])
    [pull] = owner.take_sent(NODE, m.Pull)
    owner.receive(NODE, m.Pulled([(pull.objects[0][0], m.STORED, (9, 100_000, NODE))]))
    seq, attempt = owner.start_reconstruction(outputs[0])
    owner.done((seq, attempt), m.MANY, AGAIN, peer=NEAR)
    assert [output.value for output in outputs] == [(3, 100_000, NEAR), (2, 100_000, MAKER)]
    assert m.FreeSegments([(NEAR, 4, True)]) in owner.take_sent(NODE)


def test_reconstructed_result_is_inlined_if_it_is_now_small(owner: Owner) -> None:
    task = owner.result()
    seq, attempt = owner.start_reconstruction(task)
    owner.done((seq, attempt), m.INLINE, b"small", peer=NEAR)
    assert owner.core.locations.location(task) == (m.INLINE, b"small")
    assert not owner.core.lineage


def test_reconstructed_result_contains_the_refs_returned_by_the_rerun(owner: Owner) -> None:
    task = owner.result()
    owner.core.nested.promote([task])
    seq, attempt = owner.start_reconstruction(task)
    inner = object_id(NEAR, 5)
    owner.done((seq, attempt), peer=NEAR, value=(7, 100_000, NEAR), inside=[inner])
    told = owner.take_sent(NODE)
    assert m.Resolve([(owner.oid(task), m.STORED, (7, 100_000, NEAR), [inner])]) in told
    owner.core.references.drop(task)
    assert (inner, 1, True) in [
        item for sent in owner.take_sent(NODE) if type(sent) is m.Release for item in sent.objects
    ]


# Requests for lost objects.


def test_task_with_a_lost_argument_waits_without_using_a_retry(owner: Owner) -> None:
    task = owner.result()
    place = task.value
    owner.lose()
    user = owner.submit(task)
    owner.steal(NEAR)
    [(seq, attempt, [[(_, _, key)]])] = owner.work()
    owner.done((seq, attempt), m.LOST, [(key, place[0], place[2])], peer=NEAR)
    owner.pulls_fail()
    [(again, tries, _)] = owner.work()
    assert (again, tries) != (seq, 0)
    owner.done((again, tries), peer=NEAR, value=(7, 100_000, NEAR))
    assert owner.work() == [(seq, 0, [[(m.STORED, (7, 100_000, NEAR), (1, 0))]])]
    owner.done((seq, 0), m.INLINE, b"r", peer=NEAR)
    assert (user.status, user.attempt) == (m.INLINE, 0)


def test_task_is_resent_at_once_if_its_argument_was_already_reconstructed(owner: Owner) -> None:
    task = owner.result()
    user = owner.submit(task)
    owner.core.locations.moved_to(task, m.STORED, (7, 100_000, NEAR))
    owner.done(user, m.LOST, [((task.seq, 0), 1, MAKER)])
    assert [work[0] for work in owner.work(MAKER)][-1] == user.seq


def test_task_fails_after_losing_its_arguments_too_often(owner: Owner) -> None:
    task = owner.result()
    user = owner.submit(task)
    for _ in range(STARVED_MAX):
        owner.done(user, m.LOST, [((task.seq, 0), 1, MAKER)])
        assert user.status == m.PENDING
    owner.done(user, m.LOST, [((task.seq, 0), 1, MAKER)])
    assert user.value[0] == "ObjectLostError"


def test_cancelled_task_with_a_lost_argument_resolves_as_cancelled(owner: Owner) -> None:
    task = owner.result()
    user = owner.submit(task)
    owner.core.unresolved.cancel(user, 0.0)
    owner.done(user, m.LOST, [((task.seq, 0), task.value[0], MAKER)])
    assert user.value[0] == "TaskCancelledError"


def test_timeout_is_suspended_while_a_lost_argument_is_recovered(owner: Owner) -> None:
    task = owner.result()
    user = owner.submit(task, spec=owner.core.new_spec(D, "g", CPU, timeout_s=1.0))
    assert user.timer
    owner.done(user, m.LOST, [((task.seq, 0), task.value[0], MAKER)])
    assert not user.timer


def test_owner_tries_to_copy_a_missing_object_before_reconstructing_it(owner: Owner) -> None:
    task = owner.result()
    owner.core.nested.promote([task])
    owner.take_sent(NODE)
    owner.receive(NODE, Missing([(owner.oid(task), task.value[0], MAKER)]))
    [pull] = owner.take_sent(NODE, m.Pull)
    owner.receive(NODE, m.Pulled([(pull.objects[0][0], m.STORED, (9, 100_000, NODE))]))
    owner.tick()
    assert owner.take_sent(NODE) == [m.Resolve([(owner.oid(task), m.STORED, task.value, [])])]


def test_released_result_can_be_reconstructed_while_borrowers_hold_it(owner: Owner) -> None:
    task = owner.result()
    oid = owner.oid(task)
    owner.core.nested.promote([task])
    owner.core.references.drop(task)
    assert owner.take_sent(NODE)[1:] == [Remember([oid]), m.Release([(oid, 1, True)])]
    owner.lose()
    owner.receive(NODE, Missing([(oid, task.seq, MAKER)]))
    owner.steal(NEAR)
    [(seq, attempt, _)] = owner.work()
    owner.done((seq, attempt), peer=NEAR, value=(7, 100_000, NEAR))
    assert owner.take_sent(NODE) == [m.Resolve([(oid, m.STORED, (7, 100_000, NEAR), [])])], "and it frees nothing"
    owner.receive(NODE, Forget([oid, object_id(D, 99)]))
    assert not owner.core.lineage


def test_reconstruction_reuses_an_input_that_the_owner_dropped_but_a_borrower_still_holds(owner: Owner) -> None:
    first = owner.result()
    oid = owner.oid(first)
    second = owner.result(first)
    owner.core.nested.promote([first])
    owner.core.references.drop(first)
    owner.lose()
    owner.localize(second)
    asked = owner.take_sent(NODE, m.Pull)[0].objects[0][0]
    owner.receive(NODE, m.Pulled([(asked, m.ERROR, LOST)]))
    owner.tick()
    assert owner.take_sent(NODE) == [m.Hold(0, [(oid, D)]), m.Fetch([oid])]
    owner.steal(NEAR)
    owner.receive(NODE, m.Fetched([(oid, m.STORED, (5, 100_000, NEAR))]))
    [(seq, attempt, deps)] = owner.work()
    assert deps == [[(m.STORED, (5, 100_000, NEAR), oid)]]
    owner.done((seq, attempt), peer=NEAR)
    assert m.Release([(oid, 1, True)]) in owner.take_sent(NODE)
    assert second.value[2] == NEAR


def test_owner_answers_a_stale_object_loss_report_with_the_current_location(owner: Owner) -> None:
    task = owner.result()
    owner.core.nested.promote([task])
    owner.take_sent(NODE)
    owner.receive(NODE, Missing([(owner.oid(task), 1, MAKER)]))
    assert owner.take_sent(NODE) == [m.Resolve([(owner.oid(task), m.STORED, task.value, [])])]


def test_owner_reports_a_lost_put_object_as_unrecoverable(owner: Owner) -> None:
    entry = owner.core.references.put(m.STORED, (3, 100_000, D), [])
    owner.core.nested.promote([entry])
    owner.take_sent(NODE)
    for oid, segment in ((owner.oid(entry), 3), (object_id(D, 77), 4)):
        owner.receive(NODE, Missing([(oid, segment, D)]))
        owner.tick()
        [(told, status, (name, text, _), _)] = owner.take_sent(NODE)[0].objects
        assert (told, status, name) == (oid, m.ERROR, "ObjectLostError")
        assert "it was put" in text


def test_borrower_asks_the_owners_node_for_the_new_location_of_a_lost_object(owner: Owner) -> None:
    oid = object_id(STRANGER, 3)
    entry = owner.core.references.borrow(oid, counted=True)
    owner.core.fetch(entry)
    owner.receive(NODE, m.Fetched([(oid, m.STORED, (5, 100_000, MAKER))]))
    owner.core.effects.clear()
    tickets = [owner.localize(entry), owner.localize(entry)]
    owner.pulls_fail()
    assert owner.take_sent(node_peer(THIRD)) == [Missing([(oid, 5, MAKER)])], "once, whoever waits"
    owner.receive(node_peer(THIRD), m.Fetched([(oid, m.STORED, (6, 100_000, NEAR))]))
    assert [ticket.status for ticket in tickets] == [m.INLINE] * 2
    assert owner.core.locations.location(entry) == (m.STORED, (6, 100_000, NEAR))


@pytest.mark.parametrize("end", ["home", "node", "answer"])
def test_borrower_gets_an_error_for_an_unrecoverable_object(owner: Owner, end: str) -> None:
    oid = object_id(STRANGER, 3)
    entry = owner.core.references.borrow(oid, counted=True)
    owner.core.fetch(entry)
    owner.receive(NODE, m.Fetched([(oid, m.STORED, (5, 100_000, MAKER))]))
    ticket = owner.localize(entry)
    owner.pulls_fail()
    if end == "home":
        owner.receive(NODE, m.NodeGone(THIRD, "killed"))
        assert owner.take_sent(NODE) == [Seek([oid])], "there may be a replica"
        owner.receive(NODE, m.Fetched([(oid, m.ERROR, ("OwnerDiedError", "nobody has one", {}))]))
    elif end == "node":
        owner.core.node_lost("the node is gone", 0.0)
    else:
        owner.receive(node_peer(THIRD), m.Fetched([(oid, m.ERROR, LOST)]))
    assert ticket.status == m.INLINE
    name = {"home": "OwnerDiedError", "node": "NodeDiedError", "answer": "ObjectLostError"}[end]
    assert (entry.status, entry.value[0]) == (m.ERROR, name)


# Objects that cannot be reconstructed.


def lost(owner: Owner, task: Entry) -> str:
    owner.lose()
    ticket = owner.localize(task)
    owner.pulls_fail()
    assert ticket.status == m.INLINE
    return owner.failure(task)


def test_task_with_retries_disabled_is_not_rerun_for_reconstruction(owner: Owner) -> None:
    once = owner.result(spec=owner.core.new_spec(D, "once", CPU, max_retries=0))
    task = owner.result(once)
    oid = owner.oid(once)
    owner.core.references.drop(once)
    text = lost(owner, task)
    assert f"f needs object {oid.hex()} to recompute it, and once has max_retries=0" in text


def test_reconstruction_counts_against_max_retries(owner: Owner) -> None:
    spec = owner.core.new_spec(D, "twice", CPU, max_retries=1)
    task = owner.result(spec=spec)
    owner.lose()
    owner.localize(task)
    owner.pulls_fail()
    owner.steal(THIRD + b"worker.t")
    [(seq, attempt, _)] = owner.work(THIRD + b"worker.t")
    owner.done((seq, attempt), peer=THIRD + b"worker.t")
    owner.pulls_fail()
    assert "twice was started 2 times, the most that max_retries=1 allows" in owner.failure(task)


def test_oom_retries_do_not_count_against_reconstruction(owner: Owner) -> None:
    spec = owner.core.new_spec(D, "h", CPU, max_retries=1, oom_retries=2)
    owner.steal()
    task = owner.submit(spec=spec)
    owner.receive(NODE, m.WorkerDied(MAKER, 1, 9, D, task.seq, 0, "oom", ""))
    owner.now += 1.0
    owner.tick()
    owner.steal(OTHER_MAKER)
    owner.done(task, peer=OTHER_MAKER)
    assert (task.status, task.attempt) == (m.STORED, 1)
    seq, attempt = owner.start_reconstruction(task)
    owner.receive(NODE, m.WorkerDied(NEAR, 1, 9, D, seq, attempt, "oom", ""))
    owner.now += 1.0
    owner.tick()
    owner.steal(US + b"worker.2")
    [(seq, attempt, _)] = owner.work(US + b"worker.2")
    assert attempt == 2, "rerun once for its lost result, and once for lack of memory"
    owner.done((seq, attempt), peer=US + b"worker.2")
    assert task.value[2] == US + b"worker.2"
    assert owner.core.lineage._recipes[task.seq].attempt == 1


@pytest.mark.parametrize("items", [1, 3])
def test_stream_reconstruction_with_a_different_item_count_is_discarded(owner: Owner, items: int) -> None:
    owner.steal()
    task = owner.submit(spec=owner.core.new_spec(D, "stream", CPU, num_returns=-1))
    owner.done(task, m.ITEM, (0, m.STORED, owner.place(), []))
    owner.done(task, m.ITEM, (1, m.INLINE, b"x", []))
    owner.done(task, m.END, 2)
    replay = owner.start_reconstruction(task.outputs[0])
    for index in range(items):
        owner.done(replay, m.ITEM, (index, m.INLINE, b"y", []), peer=NEAR)
    owner.done(replay, m.END, items, peer=NEAR)
    assert f"stream gave 2 items, but {items} when" in owner.failure(task.outputs[0])


def test_stream_that_was_closed_early_is_not_reconstructed(owner: Owner) -> None:
    owner.steal()
    task = owner.submit(spec=owner.core.new_spec(D, "stream", CPU, num_returns=-1))
    owner.done(task, m.ITEM, (0, m.STORED, owner.place(), []))
    owner.core.tasks.streams.abandon(task, 1)
    owner.done(task, m.END, 1)
    assert "closed before its end" in lost(owner, task.outputs[0])
    owner.core.references.drop(task.outputs[0])
    assert not owner.core.lineage


def test_failed_rerun_is_reported_once_as_object_lost(owner: Owner) -> None:
    task = owner.result()
    seq, attempt = owner.start_reconstruction(task)
    owner.done((seq, attempt), m.FAILED, b"error", peer=NEAR)
    assert "f was run again to recompute it, and failed: it raised an exception this time" in owner.failure(task)
    assert not [effect for effect in owner.core.effects if isinstance(effect, UnhandledError)], "it is told once"


def test_reconstruction_error_names_a_freed_input_that_was_created_by_put(owner: Owner) -> None:
    put = owner.core.references.put(m.STORED, (3, 100_000, D), [])
    nested = owner.core.references.put(m.INLINE, b"x", [])
    task, other = owner.result(put), owner.result(held=[nested])
    for entry in (put, nested):
        owner.core.references.drop(entry)
    owner.lose()
    owner.localize(task, other)
    owner.pulls_fail()
    assert f"f needs object {owner.oid(put).hex()}" in owner.failure(task)
    assert f"f needs object {owner.oid(nested).hex()}" in owner.failure(other)


def test_object_lost_error_explains_that_lineage_is_not_recorded_in_a_single_host_mesh(owner: Owner) -> None:
    owner.receive(NODE, m.MembersChanged([CPU]))
    task = owner.result()
    assert not owner.core.lineage
    assert "when the mesh had one host" in lost(owner, task)


def test_actor_results_are_not_reconstructed(owner: Owner) -> None:
    actor = owner.core.new_spec(D, "A", CPU, num_returns=-1, options={"max_calls": 1})
    handle = owner.core.submission.new_actor(actor, b"x", None, 0, name="A", ordered=True)
    owner.core.submission.start_actor(handle, owner.now)
    owner.steal()
    creation = handle.actor.creation
    owner.receive(MAKER, m.Done([(creation.seq, 0, m.ITEM, (0, m.INLINE, b"", []))], [], []))
    method = owner.core.new_spec(D, "A.m", {}, max_retries=3, options={"method": "m"})
    call = owner.core.submission.call(handle.actor, handle, method, b"x", None, 0, owner.now)
    owner.done(call)
    assert not owner.core.lineage
    owner.lose()
    assert "it was put, came from an actor" in lost(owner, call)


def test_actor_creation_waits_for_reconstruction_of_a_lost_argument(owner: Owner) -> None:
    argument = owner.result()
    spec = owner.core.new_spec(D, "A", CPU, num_returns=-1, max_retries=0, options={"max_calls": 1})
    owner.steal(NEAR)
    handle = owner.core.submission.new_actor(spec, b"x", Inputs([argument]), 0, name="A", ordered=True)
    owner.core.submission.start_actor(handle, owner.now)
    creation = handle.actor.creation
    [(seq, attempt, [[(_, place, key)]])] = owner.work()
    assert seq == creation.seq
    owner.lose()
    owner.done((seq, attempt), m.LOST, [(key, place[0], place[2])], NEAR)
    owner.pulls_fail()
    [(again, again_attempt, _)] = owner.work()
    owner.done((again, again_attempt), peer=NEAR)
    [(seq, attempt, _)] = owner.work()
    assert (seq, attempt) == (creation.seq, 0), "it had not started"
    owner.receive(NEAR, m.Done([(seq, 0, m.ITEM, (0, m.INLINE, b"", []))], [], []))
    assert handle.actor.peer == NEAR


def test_reconstructed_object_is_listed_with_its_function(owner: Owner) -> None:
    task = owner.result()
    assert [row[:4] for row in owner.core.references.listed()] == [(owner.oid(task), m.STORED, 100_000, task.value[0])]
    seq, attempt = owner.start_reconstruction(task)
    owner.done((seq, attempt), peer=NEAR, value=(7, 2000, NEAR))
    [row] = owner.core.references.listed()
    assert row[:4] == (owner.oid(task), m.STORED, 2000, 7)
    assert row[7] == "f"
    owner.core.references.drop(task)
    assert owner.core.references.listed() == []


def test_full_store_does_not_trigger_reconstruction(owner: Owner) -> None:
    task = owner.result()
    ticket = owner.localize(task)
    owner.receive(NODE, m.Pulled([(owner.oid(task), m.ERROR, ("StoreFullError", "no room", {}))]))
    owner.tick()
    assert ticket.status == m.INLINE
    assert not owner.core.tasks.open


def test_reconstruction_fails_at_once_if_an_input_has_since_failed(owner: Owner) -> None:
    entry = owner.core.references.borrow(object_id(STRANGER, 3), counted=True)
    owner.core.fetch(entry)
    owner.receive(NODE, m.Fetched([(object_id(STRANGER, 3), m.STORED, (5, 100_000, NEAR))]))
    task = owner.result(entry)
    owner.core.locations.moved_to(entry, m.ERROR, ("OwnerDiedError", "its owner is gone", {}))
    assert "f was run again to recompute it, and failed: its owner is gone" in lost(owner, task)
    assert owner.core.tasks.open == 0


def test_shared_input_is_reconstructed_once(owner: Owner) -> None:
    first = owner.result()
    children = [owner.result(first), owner.result(first)]
    owner.core.references.drop(first)
    owner.lose()
    owner.localize(children[0])
    owner.pulls_fail()
    owner.localize(children[1])
    owner.pulls_fail()
    assert owner.core.tasks.open == 3
    owner.steal(NEAR)
    for _ in range(3):
        [(seq, attempt, _)] = owner.work()
        owner.done((seq, attempt), peer=NEAR)
    assert [child.value[2] for child in children] == [NEAR, NEAR]


# The lineage size limit.


def test_lineage_over_its_size_limit_evicts_large_entries_and_the_error_reports_the_eviction(
    owner: Owner, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lineage, "LINEAGE_BYTES_MAX", 10_000)
    small, large = owner.result(), owner.result(args=b"x" * 7000)
    child = owner.result(large)
    more = owner.result(args=b"x" * 3000)
    huge = owner.result(args=b"x" * 20_000)
    owner.lose()
    owner.localize(small, large, more, huge, child)
    owner.pulls_fail()
    for task in (large, huge):
        assert "was evicted: lineage took more than" in owner.failure(task)
    assert owner.core.tasks.open == 3
    for task in (small, large, child, more, huge):
        owner.core.references.drop(task)
    owner.core.unresolved.drop_tasks(0.0)
    assert not owner.core.lineage


def test_lineage_keeps_large_arguments_until_the_store_is_full(owner: Owner) -> None:
    owner.steal()
    args = owner.core.references.put(m.STORED, (3, 100_000, D), [])
    args.refs = 0
    task = owner.submit(args=(3, 100_000, D, args.seq), held=[args])
    owner.done(task)
    assert Recycle([3]) not in owner.core.effects
    owner.receive(NODE, m.Trim())
    assert owner.core.effects[-2:] == [Recycle([3]), Recycle([])]
    assert "the store needed the space" in lost(owner, task)


def test_lineage_keeps_an_internal_dependency_until_the_result_is_freed(owner):
    owner.steal()
    update = owner.core.references.put(m.STORED, (3, 100_000, D), [])
    task = owner.submit(update)
    task.inputs.internal = [update]
    owner.core.references.drop(update)
    owner.done(task)
    assert Recycle([3]) not in owner.core.effects
    owner.core.references.drop(task)
    assert Recycle([3]) in owner.core.effects


def test_rerun_reuses_stored_arguments(owner: Owner) -> None:
    owner.steal()
    args = owner.core.references.put(m.STORED, (3, 100_000, D), [])
    args.refs = 0
    task = owner.submit(args=(3, 100_000, D, args.seq), held=[args])
    owner.done(task)
    owner.lose()
    owner.localize(task)
    owner.pulls_fail()
    owner.steal(NEAR)
    [work] = owner.take_sent(NEAR, m.Work)
    assert work.tasks[0][4] == (3, 100_000, D, args.seq)
    owner.done((work.tasks[0][0], 1), peer=NEAR)
    owner.core.references.drop(task)
    assert Recycle([3]) in owner.core.effects


# The worker's side.


def test_worker_reports_lost_arguments_and_runs_other_tasks() -> None:
    effects: list[Effect] = []
    core = WorkerCore(NEAR, effects, Timers(), lambda status: (None, None, ""), lambda message: None)
    core.receive(NODE, m.Attach(D, 1, D, CPU, [], {}), 0.0)
    spec = (0, D, "f", 1, {}, b"", b"")
    far = (5, 100_000, MAKER)
    starving = (1, 0, 0, 0, (6, 100_000, MAKER, 9), [(m.STORED, far, (4, 0)), (m.INLINE, b"x", None)])
    core.receive(D, decode(encode(m.Work([spec], [starving, (2, 0, 0, 0, b"args")]))), 0.0)
    effects.clear()
    for seq in (4, 9):
        core.receive(NODE, m.Pulled([(object_id(D, seq), m.ERROR, LOST)]), 0.0)
    running = core.next(0.0)
    assert running is not None
    assert running.seq == 2
    core.check()
    [done] = [e.message for e in effects if isinstance(e, Send) and isinstance(e.message, m.Done)]
    assert done.results == [(1, 0, m.LOST, [((4, 0), 5, MAKER), ((9, 0), 6, MAKER)])]
