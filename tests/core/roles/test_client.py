"""Drives client and worker cores message by message, for cases that the simulator reaches only by chance."""

import gc
import types
from typing import Any

import pytest

from tests.core.roles.client_harness import CPU, NODE, W2, D, Driver, N, W, Worker, describe, died
from zmesh._core.effects import Connect, Disconnect, Exit, Interrupt, Recycle, Resolved, Show, UnhandledError, Warn
from zmesh._core.records import IS_UNLISTED, LEASED, NOT_STARTED, Entry, Inputs, Task
from zmesh._core.roles.blocking import CALL_WAIT_S
from zmesh._core.roles.task_leases import DRAIN_S
from zmesh._core.roles.worker import WorkerCore
from zmesh._core.tasks.thief import LINKS_MAX
from zmesh._core.tasks.unschedulable import INFEASIBLE_GRACE_S
from zmesh._core.timers import Timers
from zmesh._wire import messages as m
from zmesh._wire.ids import actor_id, object_id
from zmesh._wire.messages import actors as a
from zmesh._wire.messages.nodes import IT_LEFT, HostLeaves
from zmesh._wire.messages.output import Flush, Flushed, Shown
from zmesh._wire.messages.tasks import Wrote


@pytest.fixture
def driver() -> Driver:
    return Driver()


# Tasks.


def test_late_failure_of_an_earlier_attempt_is_ignored_but_late_success_is_accepted(driver: Driver) -> None:
    task = driver.submit()
    driver.steal()
    driver.receive(NODE, died(W, task))
    driver.pass_time(DRAIN_S)
    assert task.attempt == 1
    driver.receive(W, m.Done([(task.seq, 0, m.FAILED, b"late")], [], []))
    assert task.status == m.PENDING
    driver.receive(W, m.Done([(task.seq, 0, m.INLINE, b"late")], [], []))
    assert (task.status, task.value) == (m.INLINE, b"late")
    driver.receive(W, m.Done([(task.seq, 0, m.INLINE, b"again")], [], []))
    assert task.value == b"late"


def test_late_success_of_an_earlier_attempt_is_ignored_while_the_retry_runs(driver: Driver) -> None:
    task = driver.submit()
    driver.steal()
    driver.receive(NODE, died(W, task))
    driver.pass_time(DRAIN_S)
    driver.steal(W2)
    driver.receive(W, m.Done([(task.seq, 0, m.INLINE, b"late")], [], []))
    assert task.state == LEASED
    driver.done(task, peer=W2)
    assert task.value == b"r"


@pytest.mark.parametrize("retries", [0, 3])
@pytest.mark.parametrize("state", ["running", "finished", "not in the black box"])
def test_task_that_the_end_of_its_job_stops_is_neither_reported_nor_run_again(
    driver: Driver, retries: int, state: str
) -> None:
    """A task with a callback is not cancelled at exit. A generator has one when its reader has gone."""
    task = driver.submit(driver.core.new_spec(D, "f", CPU, max_retries=retries))
    task.waiter = object()
    driver.steal()
    driver.core.unresolved.drop_tasks(driver.now)
    boxed = None if state == "not in the black box" else task
    driver.receive(NODE, died(W, boxed, status=0, reason=m.KILL_JOB_ENDED, over=state == "finished"))
    driver.pass_time(DRAIN_S)
    assert (task.status, task.value[0]) == (m.ERROR, "NotRunningError")
    driver.core.tasks.unhandled.report_all()
    assert driver.did(UnhandledError) == []


def test_segment_of_a_result_for_an_unknown_task_is_freed(driver: Driver) -> None:
    driver.receive(W, m.Done([(99, 0, m.STORED, (7, 100, W))], [], []))
    assert driver.take_sent(NODE) == [m.FreeSegments([(W, 7, True)])]


def test_no_state_is_kept_for_a_dead_worker(driver: Driver) -> None:
    """This includes its reply route, because a program may outlive any number of workers."""
    driver.steal()
    driver.receive(NODE, died())
    driver.core.effects.clear()
    driver.pass_time(DRAIN_S)
    assert driver.did(Disconnect) == [Disconnect(W)]
    assert W not in driver.core.victim.thieves


@pytest.mark.parametrize(
    ("reason", "name"), [("", "WorkerDiedError"), ("timeout", "TaskTimeoutError"), ("oom", "OutOfMemoryError")]
)
def test_error_of_the_last_attempt_reports_how_the_worker_died(driver: Driver, reason: str, name: str) -> None:
    task = driver.submit(driver.core.new_spec(D, "g", CPU, max_retries=0, timeout_s=5.0))
    driver.steal()
    driver.receive(NODE, died(W, task, reason=reason, tail="boom"))
    driver.pass_time(DRAIN_S)
    assert task.value[0] == name
    assert task.value[2] == {
        "exit_code": None,
        "signal_name": "SIGKILL",
        "stderr_tail": "boom",
        "attempts": 1,
        "pid": 1,
    }
    assert "boom" in task.value[1]


def test_finished_task_with_a_lost_result_reruns_without_using_a_retry(driver: Driver) -> None:
    task = driver.submit()
    driver.steal()
    driver.receive(NODE, died(W, task, over=True))
    driver.pass_time(DRAIN_S)
    assert (task.status, task.attempt) == (m.PENDING, 0)


@pytest.mark.parametrize("over", [False, True])
def test_owner_leaves_it_to_the_host_to_count_a_cancelled_task_that_had_started(driver: Driver, over: bool) -> None:
    task = driver.submit()
    driver.steal()
    driver.core.unresolved.cancel(task, driver.now, force=True)
    driver.receive(NODE, died(W, task, over=over))
    driver.pass_time(DRAIN_S)
    name, _, attributes = task.value
    assert (name, attributes) == ("TaskCancelledError", {IS_UNLISTED: True})


def test_result_lost_with_its_worker_is_an_error_if_retries_are_disabled(driver: Driver) -> None:
    task = driver.submit(driver.core.new_spec(D, "g", CPU, max_retries=0))
    driver.steal()
    driver.receive(NODE, died(W, task, over=True))
    driver.pass_time(DRAIN_S)
    assert task.value[0] == "WorkerDiedError"


def test_retryable_exception_is_retried_up_to_max_retries(driver: Driver) -> None:
    task = driver.submit(driver.core.new_spec(D, "g", CPU, max_retries=1))
    driver.steal()
    driver.done(task, m.RETRYABLE, b"e")
    assert (task.status, task.attempt) == (m.PENDING, 1)
    driver.done(task, m.RETRYABLE, b"e")
    assert (task.status, task.value) == (m.FAILED, b"e")


@pytest.mark.parametrize("how", ["result", "cancelled", "retryable", "death", "give-back"])
def test_cancelled_task_ends_as_cancelled_unless_its_worker_returns_a_result(driver: Driver, how: str) -> None:
    task = driver.submit()
    driver.steal()
    driver.core.unresolved.cancel(task, driver.now, force=True)
    assert driver.take_sent() == [m.Cancel(task.seq, 0, True), m.Kill(W, task.seq, 0, "cancel")]
    if how == "result":
        driver.done(task)
    elif how == "cancelled":
        driver.done(task, m.CANCELLED, None)
    elif how == "retryable":
        driver.done(task, m.RETRYABLE, b"e")
    elif how == "give-back":
        driver.receive(W, m.GiveBack([(task.seq, 0)]))
    else:
        driver.receive(NODE, died(W, task))
        driver.pass_time(DRAIN_S)
    if how == "result":
        assert task.status == m.INLINE
    else:
        assert task.value[0] == "TaskCancelledError"
    driver.core.unresolved.cancel(task, driver.now)
    assert driver.take_sent(W) == []


def test_the_end_of_a_job_cancels_queued_and_dependent_tasks(driver: Driver) -> None:
    first = driver.submit()
    second = driver.submit(inputs=Inputs([first]))
    many = driver.submit(driver.core.new_spec(D, "g", CPU, num_returns=2))
    driver.core.unresolved.drop_tasks(driver.now)
    for entry in (first, second, *(many.outputs or ())):
        assert entry.status == m.ERROR
        assert entry.value[0] == "TaskCancelledError"


def test_dependent_task_waits_for_its_inputs_and_inherits_their_failure(driver: Driver) -> None:
    good, bad = driver.submit(), driver.submit()
    after_good, after_bad = driver.submit(inputs=Inputs([good, good])), driver.submit(inputs=Inputs([good, bad]))
    third = driver.submit(inputs=Inputs([after_bad]))
    assert "waits for 2" in driver.core.reasons.of(after_good)
    driver.steal()
    driver.done(good)
    driver.done(bad, m.FAILED, b"e")
    assert (after_bad.status, third.status) == (m.FAILED, m.FAILED)
    assert "was sent to worker" in driver.core.reasons.of(after_good)
    assert driver.submit(inputs=Inputs([bad])).status == m.FAILED


def test_task_arguments_stay_pinned_until_the_worker_drops_its_array_views(driver: Driver) -> None:
    stored = driver.core.references.put(m.STORED, (5, 100, D), [])
    inline = driver.core.references.put(m.INLINE, b"v", [])
    task = driver.submit(inputs=Inputs([stored, inline]))
    driver.core.references.drop(stored)
    driver.core.references.drop(inline)
    (work,) = driver.steal()
    assert work.tasks[0][5] == [(m.STORED, (5, 100, D), (stored.seq, 0)), (m.INLINE, b"v", None)]
    driver.receive(W, m.Done([(task.seq, 0, m.INLINE, b"r")], [], [(stored.seq, 0)]))
    assert driver.did(Recycle) == [], "the worker kept a view"
    driver.receive(W, m.Unpin([(stored.seq, 0)]))
    assert driver.did(Recycle) == [Recycle([5])]
    driver.receive(W, m.Unpin([(stored.seq, 0)]))


def test_segment_is_not_reused_after_its_reader_dies(driver: Driver) -> None:
    stored = driver.core.references.put(m.STORED, (5, 100, D), [])
    task = driver.submit(inputs=Inputs([stored]))
    driver.core.references.drop(stored)
    driver.steal()
    driver.done(task, kept=[(stored.seq, 0)])
    driver.receive(NODE, died(W))
    driver.pass_time(DRAIN_S)
    assert m.FreeSegments([(D, 5, False)]) in driver.take_sent(NODE)


def test_large_arguments_are_passed_through_the_object_store(driver: Driver) -> None:
    large = driver.core.references.put(m.STORED, (5, 100, D), [])
    large.refs = 0
    task = driver.submit(inputs=Inputs(held=[large]), args=(5, 100, D, large.seq))
    (work,) = driver.steal()
    assert work.tasks[0][4] == (5, 100, D, large.seq)
    driver.receive(W, m.Done([(task.seq, 0, m.INLINE, b"r")], [], []))
    assert driver.did(Recycle) == [Recycle([5])]


def test_multiple_return_values_are_tracked_as_separate_objects(driver: Driver) -> None:
    task = driver.submit(driver.core.new_spec(D, "g", CPU, num_returns=2))
    driver.steal()
    driver.done(task, m.MANY, [(m.INLINE, b"1", []), (m.STORED, (7, 9, W), [])])
    assert task.outputs is not None
    assert [output.status for output in task.outputs] == [m.INLINE, m.STORED]
    driver.core.references.drop(task.outputs[1])
    assert driver.take_sent(NODE)[-1] == m.FreeSegments([(W, 7, True)])


def stream(driver: Driver, **options: Any) -> Task:
    task = driver.submit(driver.core.new_spec(D, "g", CPU, num_returns=-1, **options))
    driver.steal()
    return task


def item(driver: Driver, task: Task, index: int, status: int = m.INLINE, value: Any = b"i") -> None:
    driver.done(task, m.ITEM, (index, status, value, []))


def test_unreferenced_function_is_dropped_by_client_and_workers(driver: Driver) -> None:
    driver.steal()
    gone = driver.core.new_spec(D, "old", CPU, digest=b"old")
    task = driver.submit(gone)
    assert [spec[0] for spec in driver.take_sent(W)[0].specs] == [1]
    driver.done(task)
    new = driver.core.new_spec(D, "new", CPU, digest=b"new")
    driver.core.references.drop(task)
    del gone, task
    task = driver.submit(new)
    (work,) = driver.take_sent(W)
    assert [spec[0] for spec in work.specs] == [1, 2]
    assert work.specs[0] == (1,)
    assert list(driver.core.specs) == [0, 2]
    driver.done(task, timings=[(1, 0.5), (2, 0.5)])
    assert (new.peak_s, driver.spec.peak_s) == (0.5, None)


def test_duplicate_stream_item_is_dropped_and_its_segment_freed(driver: Driver) -> None:
    task = stream(driver)
    item(driver, task, 0)
    driver.receive(W, m.Done([(task.seq, 0, m.ITEM, (0, m.STORED, (7, 9, W), []))], [], []))
    assert driver.take_sent(NODE) == [m.FreeSegments([(W, 7, True)])]
    assert task.outputs is not None
    assert len(task.outputs) == 1


def test_retried_stream_that_yields_a_different_number_of_items_fails(driver: Driver) -> None:
    task = stream(driver)
    item(driver, task, 0)
    driver.done(task, m.END, 2)
    assert task.value[0] == "StreamReplayError"


def test_generator_error_is_delivered_as_the_next_stream_item(driver: Driver) -> None:
    task = stream(driver)
    item(driver, task, 0)
    driver.done(task, m.FAILED, b"e")
    assert task.outputs is not None
    assert [output.status for output in task.outputs] == [m.INLINE, m.FAILED]


def test_abandoned_stream_frees_unread_and_future_items(driver: Driver) -> None:
    task = stream(driver, options={"backpressure": 2})
    item(driver, task, 0)
    item(driver, task, 1, m.STORED, (7, 9, W))
    driver.core.tasks.streams.consumed(task, 1)
    assert driver.take_sent(W) == [m.Consumed(task.seq, 1)]
    driver.core.tasks.streams.abandon(task, 1)
    assert driver.take_sent(NODE) == [m.FreeSegments([(W, 7, True)])]
    driver.receive(W, m.Done([(task.seq, 0, m.ITEM, (2, m.STORED, (8, 9, W), []))], [], []))
    assert driver.take_sent(NODE) == [m.FreeSegments([(W, 8, True)])]


def test_owner_registers_refs_nested_in_a_result_before_the_worker_releases_them(driver: Driver) -> None:
    task = driver.submit()
    driver.steal()
    oid = object_id(W, 3)
    driver.receive(W, m.Done([(task.seq, 0, m.INLINE, b"r", [oid])], [], []))
    (hold,) = driver.take_sent(NODE)
    assert hold.holders == [(oid, D)]
    driver.receive(NODE, m.Ack(hold.request))
    assert driver.take_sent(W) == [m.Taken(task.seq)]
    driver.core.references.drop(task)
    assert driver.take_sent(NODE) == [m.Release([(oid, 1, True)])]


def test_late_result_is_acknowledged_without_retaining_its_nested_refs(driver: Driver) -> None:
    driver.receive(W, m.Done([(99, 0, m.INLINE, b"r", [object_id(W, 3)])], [], []))
    (hold,) = driver.take_sent(NODE)
    assert hold.holders == []
    driver.receive(NODE, m.Ack(hold.request))
    assert driver.take_sent(W) == [m.Taken(99)]


def test_references_in_stream_items_are_released_in_order(driver: Driver) -> None:
    sender = Worker()
    sender.attach()
    refs = sender.core.references
    entries = [sender.core.references.put(m.INLINE, b"v", []) for _ in range(2)]
    for entry in entries:
        sender.core.nested.promote([entry])
        sender.core.nested.give(D, 4, [entry])
        refs.drop(entry)
    sender.take_sent()
    sender.receive(D, m.Taken(4))
    assert [message.objects[0][0] for message in sender.take_sent(NODE)] == [refs.oid(entries[0])]
    sender.receive(D, m.Taken(4))
    sender.receive(D, m.Taken(4))
    assert [message.objects[0][0] for message in sender.take_sent(NODE)] == [refs.oid(entries[1])]


def test_borrowed_object_is_not_confused_with_a_local_task_with_the_same_sequence_number(driver: Driver) -> None:
    many = driver.submit(driver.core.new_spec(D, "g", CPU, num_returns=2))
    assert many.outputs is not None
    assert driver.core.tasks.producer_of(many.outputs[1]) is many
    borrowed = driver.core.references.borrow(object_id(W, many.seq))
    assert driver.core.tasks.producer_of(borrowed) is None
    assert "another process" in driver.core.reasons.of(borrowed)


def test_task_timeout_counts_from_dispatch_and_the_kill_request_is_resent_until_the_task_ends(driver: Driver) -> None:
    task = driver.submit(driver.core.new_spec(D, "g", CPU, timeout_s=1.0))
    driver.pass_time(5.0)
    driver.steal()
    driver.pass_time(1.0)
    assert m.Kill(W, task.seq, 0, "timeout") in driver.take_sent(NODE)
    driver.pass_time(0.2)
    assert m.Kill(W, task.seq, 0, "timeout") in driver.take_sent(NODE)
    driver.done(task)
    driver.pass_time(1.0)
    assert not [message for message in driver.take_sent(NODE) if isinstance(message, m.Kill)]


def test_client_forgets_a_departing_worker_once_it_has_returned_its_unstarted_tasks(driver: Driver) -> None:
    """Work and Unsteal cross in flight. No Done follows, so a leftover record would count as busy forever."""
    driver.steal()
    task = driver.submit()
    driver.receive(W, m.Unsteal(1))
    driver.receive(W, m.GiveBack([(task.seq, 0)]))
    assert not driver.core.victim.thieves
    driver.core.unresolved.cancel(task, driver.now)
    driver.pass_time(1.0)
    driver.pass_time(1.0)
    assert [said.workers for said in driver.take_sent(NODE) if isinstance(said, m.Demand)][-1:] == [0]


@pytest.mark.parametrize("options", [{"max_retries": 0}, {"timeout_s": 5.0}, {}], ids=["once", "limited", "not timed"])
def test_unbatchable_task_is_not_queued_behind_an_argument_transfer(driver: Driver, options: Any) -> None:
    far = b"f" * 8 + b"worker.."
    driver.core.victim.totals = [CPU]
    driver.steal(far)
    before = driver.submit()
    argument = driver.core.references.put(m.STORED, (1, 1 << 20, D), [])
    first = driver.submit(inputs=Inputs([argument]))
    second = driver.submit(driver.core.new_spec(D, "g", CPU, **options))
    driver.done(before, peer=far, timings=[(0, 0.5)])
    assert [task.thief is not None for task in (first, second)] == [True, False]
    driver.done(first, peer=far)
    assert second.thief is not None
    driver.core.check()


def test_only_a_new_task_tells_workers_that_files_may_have_changed(driver: Driver) -> None:
    task = driver.submit()
    (first,) = driver.steal()
    driver.receive(W, m.GiveBack([(task.seq, 0)]))
    (again,) = driver.steal(W2)
    driver.done(task, peer=W2)
    driver.submit()
    (new,) = (message for message in driver.take_sent() if isinstance(message, m.Work))
    assert first.submitted == again.submitted != new.submitted


def test_task_timeout_is_cancelled_when_the_worker_returns_the_task_unstarted(driver: Driver) -> None:
    task = driver.submit(driver.core.new_spec(D, "g", CPU, timeout_s=1.0))
    driver.steal()
    driver.receive(W, m.GiveBack([(task.seq, 0), (77, 0)]))
    driver.pass_time(2.0)
    assert not [message for message in driver.take_sent(NODE) if isinstance(message, m.Kill)]
    driver.receive(W2, m.GiveBack([]))


def test_infeasible_tasks_fail_after_the_grace_period_even_if_they_are_submitted_later(driver: Driver) -> None:
    task = driver.submit()
    driver.receive(NODE, m.Infeasible(CPU, "no CPU at all"))
    assert "no CPU at all" in driver.core.reasons.of(task)
    driver.pass_time(INFEASIBLE_GRACE_S)
    assert task.value[0] == "TaskUnschedulableError"
    later = driver.submit()
    driver.pass_time(INFEASIBLE_GRACE_S)
    assert later.value[0] == "TaskUnschedulableError"


def test_fallback_label_selectors_are_tried_in_order(driver: Driver) -> None:
    shapes = [CPU | {f"label:zone={zone}": 1} for zone in "abc"]
    spec = driver.core.new_spec(D, "g", shapes[0], fallbacks=shapes[1:])
    tasks = [driver.submit(spec), driver.submit(spec)]
    for shape in shapes:
        assert spec.shape == shape
        driver.receive(NODE, m.Infeasible(shape, "no node has that"))
        assert tasks[1].status == m.PENDING
        driver.pass_time(INFEASIBLE_GRACE_S)
    assert [task.value[0] for task in tasks] == ["TaskUnschedulableError"] * 2


def test_request_for_workers_is_resent_after_a_node_leaves(driver: Driver) -> None:
    """The previous Demand was for the same number of workers, and the node would not re-evaluate it."""
    driver.receive(NODE, m.MembersChanged([CPU, CPU]))
    task = driver.submit()
    driver.steal()
    driver.done(task)
    driver.receive(W, m.Unsteal(1))
    driver.take_sent()
    driver.receive(NODE, m.MembersChanged([CPU]))
    driver.submit()
    assert [message.workers for message in driver.take_sent(NODE) if isinstance(message, m.Demand)] == [0, 1]


def test_all_pending_work_fails_without_hanging_when_the_local_node_dies(driver: Driver) -> None:
    leased = driver.submit(driver.core.new_spec(D, "g", CPU, max_retries=0))
    driver.steal()
    queued, waiting = driver.submit(), driver.submit(inputs=Inputs([leased]))
    ticket = driver.core.ask_status()
    ticket.waiter = "somebody"
    borrowed = driver.core.references.borrow(object_id(W, 9))
    driver.core.node_lost("gone", driver.now)
    driver.core.node_lost("gone", driver.now)
    for entry in (leased, queued, waiting, ticket, borrowed, driver.submit()):
        assert (entry.status, entry.value[0]) == (m.ERROR, "NodeDiedError")
    more = driver.submit(driver.core.new_spec(D, "g", CPU, num_returns=2))
    assert [output.status for output in more.outputs or ()] == [m.ERROR, m.ERROR]
    assert driver.core.ask_status().status == m.ERROR
    late = driver.core.references.borrow(object_id(W, 10))
    driver.core.fetch(late)
    assert late.status == m.ERROR


def test_waiting_thread_is_woken_once_per_message(driver: Driver) -> None:
    driver.core.victim.timed({0: driver.spec}, [(0, 0.0001)])
    tasks = [driver.submit() for _ in range(4)][:2]
    for task in tasks:
        task.waiter = "somebody"
    driver.steal()
    driver.receive(W, m.Done([(task.seq, 0, m.INLINE, b"r") for task in tasks], [], []))
    assert driver.did(Resolved) == [Resolved(tasks)]


def test_logs_are_shown_with_name_and_pid(driver: Driver) -> None:
    driver.receive(NODE, m.Log(W, 5, 2, [("f", b"one\ntwo\n"), ("g", b"three\n")]))
    show = Show(2, [("(f pid=5) ", "one\ntwo\n"), ("(g pid=5) ", "three\n")], NODE, W)
    assert driver.did(Show) == [show]
    driver.core.output.shown(show)
    assert driver.take_sent(NODE) == [Shown(W, 2)]


def test_driver_asks_the_node_of_a_worker_to_flush_output_written_before_a_result(driver: Driver) -> None:
    far = b"far-node" + W[8:]
    driver.receive(W, Wrote([W, far]))
    assert driver.core.writers.unseen
    here, there = driver.core.output.flush_written()
    assert driver.take_sent(NODE) == [Flush(here.seq, [W])]
    driver.receive(NODE, Flushed(here.seq, []))
    assert (here.status, there.status) == (m.INLINE, m.PENDING)
    assert driver.core.output.flush_written() == []


def test_a_message_for_another_kind_of_process_is_dropped_with_a_warning(driver: Driver) -> None:
    driver.receive(W, m.Work([], []))
    assert len(driver.did(Warn)) == 1


def test_client_forwards_memory_reclamation_requests_from_the_node_to_its_store(driver: Driver) -> None:
    driver.receive(NODE, m.Trim())
    driver.receive(NODE, m.RecycleSegments([4]))
    assert driver.did(Recycle) == [Recycle([]), Recycle([4])]


def test_unexpected_reply_is_ignored(driver: Driver) -> None:
    driver.receive(NODE, m.StatusReply(99, {}))
    driver.receive(NODE, m.Fetched([(object_id(W, 9), m.INLINE, b"v")]))
    assert driver.core.effects == []


# References.


def test_object_is_registered_with_its_node_only_once_and_together_with_its_nested_refs(driver: Driver) -> None:
    inner = driver.core.references.put(m.INLINE, b"i", [])
    driver.core.nested.promote([inner])
    outer = driver.core.references.put(m.INLINE, b"o", [inner])
    driver.take_sent()
    ticket = driver.core.nested.promote([inner, outer])
    (promote,) = driver.take_sent(NODE)
    refs = driver.core.references
    assert promote.objects == [(refs.oid(outer), m.INLINE, b"o", [refs.oid(inner)])]
    assert driver.core.nested.promote([outer]) is ticket, "whoever waits for it too must not be faster than the node"
    driver.receive(NODE, m.Ack(promote.request, "store full"))
    assert ticket is not None
    assert ticket.value == ("StoreFullError", "store full", {})
    again = driver.core.nested.promote([outer])
    assert again is not None, "the node does not count it, so it is told again before it leaves"
    (promote,) = driver.take_sent(NODE)
    driver.receive(NODE, m.Ack(promote.request))
    assert driver.core.nested.promote([outer]) is None
    refs.drop(outer)
    assert driver.take_sent(NODE) == [m.Release([(refs.oid(outer), 1, True)])]
    assert refs.borrow(refs.oid(inner)) is inner


def test_result_of_a_borrowed_ref_reaches_the_node_even_if_the_owner_dropped_its_own_ref(driver: Driver) -> None:
    task = driver.submit()
    driver.core.nested.promote([task])
    driver.core.references.drop(task)
    driver.steal()
    driver.take_sent()
    driver.receive(W, m.Done([(task.seq, 0, m.INLINE, b"r")], [], []))
    oid = object_id(D, task.seq)
    assert driver.take_sent(NODE) == [m.Resolve([(oid, m.INLINE, b"r", [])]), m.Release([(oid, 1, True)])]


def test_borrowed_argument_is_fetched_once_and_its_task_waits_for_it(driver: Driver) -> None:
    oid = object_id(W, 9)
    borrowed = driver.core.references.borrow(oid)
    task = driver.submit(inputs=Inputs([borrowed]))
    driver.submit(inputs=Inputs([borrowed]))
    assert [message for message in driver.take_sent(NODE) if isinstance(message, m.Fetch)] == [m.Fetch([oid])]
    assert "another process" in driver.core.reasons.of(borrowed)
    driver.receive(NODE, m.Fetched([(oid, m.STORED, (7, 9, W))]))
    (work,) = driver.steal()
    assert work.tasks[0][5] == [(m.STORED, (7, 9, W), oid)]
    driver.done(task, kept=[oid, (88, 0)])
    driver.take_sent()


def test_worker_that_retains_a_ref_is_registered_as_a_borrower(driver: Driver) -> None:
    task = driver.submit()
    driver.steal()
    driver.receive(W, m.Done([(task.seq, 0, m.INLINE, b"r")], [], [object_id(W2, 9)]))
    assert driver.take_sent(NODE)[0] == m.Hold(0, [(object_id(W2, 9), W)])


def test_array_view_keeps_an_object_alive_like_a_ref(driver: Driver) -> None:
    refs = driver.core.references
    entry = driver.core.references.put(m.STORED, (5, 100, D), [])
    refs.pin(entry)
    refs.drop(entry)
    assert driver.did(Recycle) == []
    refs.unpin(entry)
    assert driver.did(Recycle) == [Recycle([5])]


# The worker's side.


def test_worker_reports_written_output_before_the_result(worker: Worker) -> None:
    worker.take_sent()
    worker.work(2)
    worker.run()
    worker.core.writers.note()
    worker.run()
    worker.core.next(worker.now)
    wrote, done = worker.take_sent(D)
    assert wrote == Wrote([W], [1])
    assert len(done.results) == 2


@pytest.fixture
def worker() -> Worker:
    worker = Worker()
    worker.attach()
    assert isinstance(worker.core.effects[0], Connect)
    assert worker.take_sent() == [m.Steal(1, CPU, 0.005)]
    return worker


def test_results_of_short_tasks_are_batched(worker: Worker) -> None:
    worker.work(10)
    worker.run()
    assert worker.take_sent() == []
    for _ in range(9):
        worker.run()
    assert worker.core.next(worker.now) is None
    (done,) = worker.take_sent()
    assert len(done.results) == 10
    assert done.timings[0][1] == pytest.approx(0.0001)


@pytest.mark.parametrize("why", ["age", "count", "bytes", "unknown"])
def test_result_batches_are_flushed_at_their_limits(worker: Worker, why: str) -> None:
    worker.work(400)
    if why == "unknown":
        worker.receive(D, m.Work([(1, D, "g", 1, {}, b"other", b"blob")], [(900, 0, 1, 0, b"x")]))
    worker.run(0.00001)
    ran = 1
    while not worker.core.effects and ran < 401:
        worker.run({"age": 0.0007, "count": 0.000001}.get(why, 0.000001), 100_000 if why == "bytes" else 1)
        ran += 1
    assert ran - 1 <= {"age": 4, "count": 129, "bytes": 5, "unknown": 401}[why]


def test_worker_drops_a_function_only_when_nothing_refers_to_it_any_more(worker: Worker) -> None:
    worker.work(1)
    worker.receive(D, m.Work([(1, D, "g", 1, {}, b"digest", b""), (2, D, "h", 1, {}, b"other", b"")], []))
    worker.receive(D, m.Work([(0,), (1,), (2,), (3,)], []))
    assert [spec.name for spec in worker.core.thief.take_forgotten()] == ["h"]
    worker.run()
    worker.receive(D, m.Work([(0,)], []))
    assert [spec.name for spec in worker.core.thief.take_forgotten()] == ["f"]


def test_worker_returns_tasks_queued_behind_a_long_task_to_their_owner(worker: Worker) -> None:
    worker.work(3)
    worker.core.next(worker.now)
    due = worker.core.thief.stalled(worker.now + 0.001)
    assert due is not None, "the task may become a long one, with nobody to tell"
    assert worker.take_sent() == []
    assert worker.core.thief.stalled(due) is None
    assert worker.take_sent() == [m.GiveBack([(3, 0), (2, 0)])]
    worker.work(1, first=5)
    assert worker.take_sent() == [m.GiveBack([(5, 0)])], "it was on its way before the owner heard"
    worker.core.finished(m.INLINE, b"", [], 0, worker.now + 1.0)
    assert worker.core.next(worker.now + 1.0) is None
    worker.take_sent()
    worker.work(1, first=6)
    assert worker.take_sent() == [], "that one was the last of its kind"
    assert worker.core.next(worker.now + 1.0) is not None


def test_blocked_task_returns_queued_tasks_and_releases_its_cpu_until_it_resumes(worker: Worker) -> None:
    worker.work(2)
    worker.core.next(0.0)
    worker.core.blocking.begin(worker.now)
    worker.core.blocking.begin(worker.now)
    worker.pass_time(CALL_WAIT_S)
    assert worker.take_sent() == [m.GiveBack([(2, 0)]), m.Blocked(), m.Blocked()], "to its node and to its victim"
    worker.work(1, first=5)
    assert worker.take_sent() == [m.GiveBack([(5, 0)])]
    worker.core.blocking.end()
    assert worker.take_sent() == [m.Unblocked(), m.Unblocked()]
    worker.core.blocking.begin(worker.now)
    worker.core.blocking.end()
    assert worker.core.timers.next_deadline() is None


def test_preempted_worker_returns_its_queued_tasks_and_finishes_its_running_task(
    worker: Worker,
) -> None:
    worker.work(3)
    worker.core.next(0.0)
    worker.receive(NODE, m.Detach(D, 1))
    worker.receive(NODE, m.Detach(D, 1))
    assert worker.take_sent() == [m.GiveBack([(3, 0), (2, 0)]), m.Unsteal(1)]
    worker.work(1, first=7)
    assert worker.take_sent() == [m.GiveBack([(7, 0)])]
    worker.receive(D, m.Unstolen(9))
    worker.receive(D, m.Unstolen(1))
    assert worker.take_sent() == []
    worker.core.finished(m.INLINE, b"r", [], 1, 1.0)
    done, free = worker.take_sent()
    assert (type(done), free) == (m.Done, m.WorkerFree(1))
    worker.receive(NODE, m.Detach(D, 1))
    worker.work(1, first=9)
    assert worker.take_sent() == []


def test_worker_drops_results_and_disconnects_when_its_client_dies(worker: Worker) -> None:
    worker.work(2)
    worker.core.next(0.0)
    worker.receive(NODE, m.Detach(D, 1, True))
    assert worker.did(Disconnect) == [Disconnect(D)]
    worker.core.finished(m.INLINE, b"r", [], 1, 1.0)
    assert worker.take_sent() == [m.WorkerFree(1)]


def test_cancel_drops_a_queued_task_and_interrupts_a_running_task_but_ignores_an_unknown_task(worker: Worker) -> None:
    worker.work(2)
    worker.core.next(0.0)
    worker.receive(D, m.Cancel(2, 0, False))
    (done,) = worker.take_sent()
    assert done.results == [(2, 0, m.ERROR, NOT_STARTED)]
    worker.receive(D, m.Cancel(1, 0, True))
    assert worker.did(Interrupt) == [Interrupt(D, 1, 0)]
    worker.receive(D, m.Cancel(77, 0, True))
    worker.receive(W2, m.Cancel(1, 0, True))
    assert worker.core.effects == []


def test_cancelling_a_parent_cancels_its_children(worker: Worker) -> None:
    worker.work(1)
    worker.core.next(0.0)
    spec = worker.core.new_spec(D, "child", CPU)
    child = worker.core.submission.submit(spec, b"", None, 1, 0.0)
    worker.receive(D, m.Cancel(1, 0, True))
    assert child.value[0] == "TaskCancelledError"
    assert worker.core.tasks.parents == {}


def test_generator_pauses_until_its_reader_catches_up(worker: Worker) -> None:
    worker.work(1, options={"backpressure": 1}, returns=-1)
    worker.core.next(0.0)
    assert worker.core.thief.running.may_yield()
    worker.core.item(worker.core.thief.running, m.INLINE, b"i", [], 0.0)
    assert worker.take_sent()[0].results == [(1, 0, m.ITEM, (0, m.INLINE, b"i", []))]
    assert not worker.core.thief.running.may_yield()
    worker.receive(D, m.Consumed(9, 1))
    assert not worker.core.thief.running.may_yield()
    worker.receive(D, m.Consumed(1, 1))
    assert worker.core.thief.running.may_yield()


def test_worker_that_reaches_max_calls_exits_once_its_results_have_arrived(worker: Worker) -> None:
    worker.work(3, options={"max_calls": 2})
    worker.run()
    worker.run()
    assert Exit() not in worker.core.effects
    assert [type(message) for message in worker.take_sent()] == [m.Done, m.GiveBack, m.Blocked, m.Unsteal]
    worker.receive(D, m.Unstolen(0))
    assert worker.did(Exit) == [Exit()]
    assert worker.core.next(worker.now) is None
    worker.work(1, first=9)
    assert worker.take_sent() == [m.GiveBack([(9, 0)])]


def test_max_calls_does_not_end_a_worker_whose_children_still_run(worker: Worker) -> None:
    worker.work(1, options={"max_calls": 1})
    worker.core.next(0.0)
    spec = worker.core.new_spec(D, "child", CPU)
    child = worker.core.submission.submit(spec, b"", None, 1, 0.0)
    worker.core.finished(m.INLINE, b"r", [], 1, 1.0)
    worker.receive(D, m.Unstolen(0))
    assert worker.did(Exit) == []
    worker.core.unresolved.cancel(child, 1.0)
    worker.receive(NODE, m.Ack(99))
    assert worker.did(Exit) == [Exit()]


def test_child_actors_do_not_keep_a_dead_actors_process_alive(worker: Worker) -> None:
    """This holds even if a thread or a global variable still has their handles."""
    worker.work(1, options={"max_calls": 1})
    worker.core.next(0.0)
    worker.core.serve({"": 1}, {}, b"", 0.0)
    spec = worker.core.new_spec(D, "child", CPU, num_returns=-1)
    child = worker.core.submission.new_actor(spec, b"", None, 1, name="child", ordered=True)
    worker.core.submission.start_actor(child, 0.0)
    worker.core.finished(m.END, 1, [], 0, 1.0)
    worker.receive(D, m.Unstolen(0))
    assert worker.did(Exit) == [Exit()]
    assert child.refs == 1


def _threaded(worker: Worker, seqs: list[int], options: dict[str, Any] | None = None) -> list[Any]:
    """Turn the worker into a threaded actor that runs these calls concurrently, and return them."""
    worker.work(1, options={"max_calls": 1})
    worker.core.next(0.0)
    worker.core.serve({"": 4}, {}, b"", 0.0, lambda: worker.thread_runs)
    spec = (0, D, "A.m", 1, {"method": "m"} | (options or {}), b"", b"")
    worker.receive(D, a.Call([spec], [(seq, 0, 0, 0, b"x") for seq in seqs]))
    worker.core.effects.clear()
    return [worker.core.next_call(0.0) for _ in seqs]


OVER = (m.ERROR, ("ActorDiedError", "it called exit_actor()", {}))


def test_cancelling_a_threaded_call_cancels_only_its_own_children(worker: Worker) -> None:
    _threaded(worker, [1, 2])
    spec = worker.core.new_spec(D, "child", CPU)
    children = []
    for seq in (1, 2):
        worker.thread_runs = (D, seq)
        children.append(worker.core.submission.submit(spec, b"", None, 1, 0.0))
    worker.thread_runs = None
    children.append(worker.core.submission.submit(spec, b"", None, 1, 0.0))
    worker.receive(D, m.Cancel(1, 0, True))
    assert [child.status for child in children] == [m.ERROR, m.PENDING, m.PENDING]


def test_dead_actor_refuses_submissions_and_exits_once_its_references_are_dropped(worker: Worker) -> None:
    running = _threaded(worker, [1, 2, 3])
    spec = worker.core.new_spec(D, "child", CPU)
    worker.thread_runs = (D, 1)
    child = worker.core.submission.submit(spec, b"", None, 1, 0.0)
    shared = worker.core.references.put(m.INLINE, b"x", [])
    worker.core.nested.promote([shared])
    worker.receive(NODE, m.Ack(1))
    worker.core.actor_ended(OVER, 0.0)
    assert child.value[0] == "TaskCancelledError"
    (done,) = [message for message in worker.take_sent(D) if isinstance(message, m.Done)]
    assert [result[:3] for result in done.results] == [(seq, 0, m.ERROR) for seq in (1, 2, 3)]
    assert worker.core.submission.submit(spec, b"", None, 1, 0.0).value == OVER[1]
    handle = worker.core.submission.new_actor(spec, b"", None, 1, name="A", ordered=True)
    worker.core.submission.start_actor(handle, 0.0)
    assert handle.actor.failure[1][0] == "ActorDiedError"
    for call, status, value, inside in (
        (running[0], m.INLINE, b"r", [b"o"]),
        (running[1], m.MANY, [(m.INLINE, b"r", [b"o"]), (m.INLINE, b"r", [])], []),
        (running[2], m.INLINE, b"r", [b"o"]),
    ):
        worker.core.give(call, [shared])
        if call is running[2]:
            worker.core.item(call, status, value, inside, 0.0)
            status, value, inside = m.END, 1, []
        worker.core.call_finished(call, status, value, inside, 1, 0.0)
    worker.core.check()
    worker.core.finished(m.END, 1, [], 0, 1.0)
    worker.receive(D, m.Unstolen(0))
    assert worker.did(Exit) == []
    worker.core.references.drop(shared)
    assert worker.core.next(1.0) is None
    assert worker.did(Exit) == [Exit()]


def test_an_actor_asks_its_owner_for_its_own_handle(worker: Worker) -> None:
    _threaded(worker, [])
    oid = actor_id(D, 1)
    for error, status in (("", m.INLINE), ("no handle to it remains", m.ERROR)):
        entry, ticket = worker.core.actors.ask_own_handle(oid)
        (asked,) = worker.take_sent(D)
        assert asked == a.ShareActor(ticket.seq, oid)
        worker.receive(D, a.ActorShared(ticket.seq, error))
        assert ticket.status == status
        assert entry.share is not None
        assert entry.share.holds >= 1


def test_references_in_a_result_for_a_dead_caller_are_released_only_once(worker: Worker) -> None:
    (call,) = _threaded(worker, [1])
    value = worker.core.references.put(m.INLINE, b"x", [])
    worker.core.give(call, [value])
    worker.core.actor_ended(OVER, 0.0)
    worker.receive(NODE, a.CallerGone(D))
    assert value.refs == 1
    worker.core.call_finished(call, m.INLINE, b"r", [b"o"], 1, 0.0)
    assert value.refs == 1


@pytest.mark.parametrize("owner", [D, W2], ids=["program", "actor"])
def test_at_job_end_a_child_actor_keeps_running_while_its_owner_is_alive(owner: bytes) -> None:
    """Both get Stop at the same time, while calls may still be in flight."""
    worker = Worker()
    worker.attach(victim=owner)
    worker.receive(owner, m.Work([(0, D, "A", 1, {"max_calls": 1, "actor": {}}, b"", b"")], [(1, 0, 0, 0, b"x")]))
    worker.core.next(0.0)
    worker.core.serve({"": 1}, {}, b"", 0.0)
    worker.receive(NODE, m.Stop(over=True))
    assert worker.core.server.retired == (owner == D)
    worker.receive(NODE, m.Stop(over=True))  # the owner has died
    assert worker.core.server.retired


def test_worker_that_owns_objects_refuses_to_stop(worker: Worker) -> None:
    worker.receive(NODE, m.Stop())
    assert worker.take_sent() == [m.WorkerFree(1)]
    worker.receive(NODE, m.Detach(D, 1))
    worker.receive(D, m.Unstolen(1))
    worker.take_sent()
    entry = worker.core.references.put(m.INLINE, b"v", [])
    worker.core.nested.promote([entry])
    worker.receive(NODE, m.Stop())
    assert m.WorkerFree(1) in worker.take_sent()
    worker.receive(NODE, m.Ack(1))
    worker.core.references.drop(entry)
    worker.take_sent()
    worker.receive(NODE, m.Stop())
    assert worker.did(Exit) == [Exit()]


def test_array_views_that_outlive_their_task_are_reported_and_later_released(worker: Worker) -> None:
    refs = worker.core.references
    worker.work(1)
    worker.core.next(0.0)
    own, shared = worker.core.borrowed.view_opened(D, (4, 0)), worker.core.borrowed.view_opened(D, object_id(W2, 9))
    worker.core.borrowed.view_opened(D, (4, 0))
    borrowed = refs.borrow(object_id(W2, 5))
    worker.core.finished(m.INLINE, b"r", [], 1, 1.0)
    (done,) = worker.take_sent()
    assert done.kept == [(4, 0), object_id(W2, 9), object_id(W2, 5)]
    worker.core.borrowed.view_closed(own)
    worker.core.borrowed.view_closed(own)
    assert worker.take_sent(D) == [m.Unpin([(4, 0)])]
    worker.core.borrowed.view_closed(shared)
    refs.drop(borrowed)
    released = [item for message in worker.take_sent(NODE) for item in message.objects]
    assert released == [(object_id(W2, 9), 1, True), (object_id(W2, 5), 1, True)]


def test_a_kept_array_is_reported_once_and_does_not_stop_results_from_being_batched(worker):
    borrowed = worker.core.borrowed
    for seq in range(3):
        key = borrowed.view_opened(D, (seq, 0))
        assert borrowed.keys_for(W2) == []
        assert borrowed.keys_for(D) == [(seq, 0)]
        assert borrowed.nothing
    borrowed.view_closed(key)
    borrowed.view_closed(borrowed.view_opened(D, (9, 0)))
    borrowed.view_opened(D, (2, 0))
    assert borrowed.keys_for(D) == [(2, 0)], "it was unpinned in between"


def test_worker_sends_no_release_for_an_array_view_whose_owner_has_died(worker: Worker) -> None:
    key = worker.core.borrowed.view_opened(D, (4, 0))
    assert worker.core.borrowed.keys_for(D) == [(4, 0)]
    assert worker.core.borrowed.watched == [D]
    worker.core.nested.give(D, 3, [Entry(1, 0, m.INLINE, b"v")])
    worker.receive(NODE, m.Detach(D, 1, True))
    worker.take_sent()
    worker.core.borrowed.view_closed(key)
    assert worker.take_sent() == []


def test_worker_closes_its_oldest_connections_above_the_limit(worker: Worker) -> None:
    for n in range(LINKS_MAX + 1):
        worker.receive(NODE, m.Detach(worker.core.thief.victim, n + 1))
        worker.receive(worker.core.thief.victim, m.Unstolen(n + 1))
        worker.attach(n + 2, N + n.to_bytes(8, "big"))
    assert len([e for e in worker.core.effects if isinstance(e, Connect)]) == LINKS_MAX + 1
    assert [e.peer for e in worker.core.effects if isinstance(e, Disconnect)] == [D, N + bytes(8)]


def test_worker_releases_the_refs_in_a_result_if_the_receiving_client_has_died(worker: Worker) -> None:
    """Detach arrives while the references are being promoted, so Taken will never come."""
    worker.work(1)
    running = worker.core.next(0.0)
    assert running is not None
    entry = worker.core.references.put(m.INLINE, b"v", [])
    worker.core.nested.promote([entry])
    (promote,) = [said for said in worker.take_sent() if isinstance(said, m.Promote)]
    worker.receive(NODE, m.Detach(D, 1, dead=True))
    worker.receive(NODE, m.Ack(promote.request))
    worker.core.give(running, [entry])
    worker.core.references.drop(entry)
    worker.core.finished(m.INLINE, b"r", [], 1, 1.0)
    worker.take_sent()
    worker.receive(NODE, m.Stop())
    assert worker.did(Exit)


def test_changing_the_peer_id_of_a_client_replaces_every_copy_of_the_old_id() -> None:
    """The fork server creates one core that all workers inherit."""
    core = WorkerCore(W, [], Timers(), describe, lambda attach: None)
    core.rename(W2)
    seen: dict[int, Any] = {}
    todo: list[Any] = [core]
    while todo:
        obj = todo.pop()
        if id(obj) not in seen and not isinstance(obj, type | types.ModuleType | types.CodeType):
            seen[id(obj)] = obj
            todo += (
                [*(obj.__closure__ or ())] if isinstance(obj, types.FunctionType) else gc.get_referents(obj)
            )  # not the globals
    names = [obj for obj in seen.values() if isinstance(obj, bytes)]
    assert W2 in names
    assert W not in names


def test_graceful_node_shutdown_does_not_use_up_retries(driver: Driver) -> None:
    """A reclaimed cloud host is not the task's fault. A task with max_retries=0 still fails."""
    task, once = (driver.submit(driver.core.new_spec(D, "f", CPU, max_retries=retries)) for retries in (1, 0))
    for number in range(5):
        node = b"far%05d" % number
        for index in range(2 if not number else 1):
            driver.steal(node + b"worker.%d" % index)
        driver.receive(NODE, m.NodeGone(node, IT_LEFT))
    assert (task.status, task.attempt) == (m.PENDING, 5)
    assert (once.status, once.value[0]) == (m.ERROR, "NodeDiedError")
    for _ in range(2):
        driver.steal(b"far88888" + b"worker..")
        driver.receive(NODE, m.NodeGone(b"far88888", "it is silent"))
    assert (task.status, task.value[0]) == (m.ERROR, "NodeDiedError"), "a death counts as before"


def test_process_is_notified_when_its_host_is_leaving_the_mesh(driver: Driver) -> None:
    assert driver.core.leaves_s is None
    driver.now = 7.0
    driver.receive(NODE, HostLeaves(30.0))
    assert driver.core.leaves_s == 37.0
