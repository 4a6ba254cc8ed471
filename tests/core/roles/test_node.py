"""The node core: client registration, worker assignment, death notifications and rejected messages."""

from typing import Any

import pytest

from cli.status import describe
from tests.core.roles.node_harness import CPU, DRIVER, NODE, OTHER, Host
from zmesh._core.effects import DropUnused, FlushOutput, KillProcess, Prepare, ReadOutput, Send, Spawn, Warn
from zmesh._core.exit_limits import END_S, TASKS_END_S
from zmesh._core.records import Executing, Limits
from zmesh._core.scheduling.matchmaking import NEXT_ACTOR_S
from zmesh._core.scheduling.oversubscription import OVERBOOKED_S
from zmesh._core.scheduling.workers import AHEAD_S, SERVING
from zmesh._wire import messages as m
from zmesh._wire.constraints import ENVIRONMENT
from zmesh._wire.ids import node_peer
from zmesh._wire.messages.actors import BecomeActor, Outlive
from zmesh._wire.messages.groups import CreateGroup, RemoveGroup
from zmesh._wire.messages.nodes import EndJob, Expelled, HostLeaves
from zmesh._wire.messages.output import Flush, Shown
from zmesh._wire.messages.store import SegmentsInUse


@pytest.fixture
def host() -> Host:
    host = Host()
    host.driver()
    return host


def attached(host: Host, count: int = 1) -> list[bytes]:
    """Demand workers and have them attached."""
    host.demand(count)
    workers = host.start_workers()
    host.effects.clear()
    return workers


def test_node_forks_a_worker_on_demand_and_assigns_it_once_it_registers(host: Host) -> None:
    host.demand(1)
    (worker,) = host.start_workers()
    welcome, attach = host.take_sent(worker)
    assert welcome.total["CPU"] == 2 * m.UNIT
    assert (attach.victim, attach.job, attach.config["cwd"]) == (DRIVER, DRIVER, "/here")


def test_only_as_many_workers_are_forked_as_the_cpus_allow(host: Host) -> None:
    host.demand(10)
    assert len(host.start_workers()) == 2


def test_workers_for_fractional_cpu_tasks_start_in_batches_without_spillover_to_other_nodes():
    host = Host(cpus=2, starting_extra=3)
    host.driver()
    host.demand(40, {"CPU": m.UNIT // 20})
    assert host.core.status.load()["backlog"] == []
    assert [len(host.start_workers()) for _ in range(9)] == [5] * 8 + [0]
    assert [worker["state"] for worker in host.core.status.all()["workers"]] == ["attached"] * 40


def test_job_config_is_sent_to_a_worker_only_with_its_first_assignment(host: Host) -> None:
    (worker,) = attached(host)
    host.demand(0)
    host.pass_time(3.0)
    (detach,) = host.take_sent(worker)
    host.core.receive(worker, m.WorkerFree(detach.epoch), host.now)
    host.demand(1)
    (attach,) = host.take_sent(worker)
    assert attach.config == {}
    assert attach.epoch > detach.epoch


def test_stale_idle_notification_from_an_earlier_worker_assignment_is_ignored(host: Host) -> None:
    (worker,) = attached(host)
    host.core.receive(worker, m.WorkerFree(99), host.now)
    assert host.core.status.all()["workers"][0]["state"] == "attached"


def test_handshake_is_refused_if_the_client_kind_or_worker_id_or_version_is_unknown() -> None:
    host = Host()
    for hello in (m.Hello("spy", 1), m.Hello("worker", 1), m.Hello("driver", 1, version="99.0")):
        host.core.receive(OTHER, hello, 0.0)
        (welcome,) = host.take_sent(OTHER)
        assert welcome.refused
    host.demand(1, peer=OTHER)
    assert host.take_sent() == [], "who was not greeted is not heard"


def test_node_drops_a_message_type_meant_for_workers_with_a_warning(host: Host) -> None:
    host.core.receive(DRIVER, m.Work([], []), 0.0)
    assert [type(effect) for effect in host.effects] == [Warn]


def test_worker_death_is_reported_to_the_clients_it_served(host: Host) -> None:
    (worker,) = attached(host)
    host.boxes[0] = Executing(DRIVER, 12, 1, DRIVER)
    host.core.worker_ended(worker, 9, host.now, "last words", "")
    (died,) = [message for message in host.take_sent(DRIVER) if isinstance(message, m.WorkerDied)]
    assert (died.seq, died.attempt, died.status, died.tail, died.over) == (12, 1, 9, "last words", False)
    assert host.core.resources.available == host.core.resources.total
    host.core.worker_ended(worker, 9, host.now, "", "")
    assert host.take_sent() == []


def test_kill_request_affects_only_the_specified_task_attempt(host: Host) -> None:
    (worker,) = attached(host)
    host.boxes[0] = Executing(DRIVER, 12, 1, DRIVER)
    host.core.receive(DRIVER, m.Kill(worker, 12, 0, "timeout"), 0.0)
    host.core.receive(DRIVER, m.Kill(b"?" * 16, 12, 1, "timeout"), 0.0)
    assert not any(isinstance(effect, KillProcess) for effect in host.effects)
    host.core.receive(DRIVER, m.Kill(worker, 12, 1, "timeout"), 0.0)
    assert KillProcess(worker) in host.effects
    host.core.worker_ended(worker, 9, host.now, "", "oom")
    assert host.take_sent(DRIVER)[-1].reason == "timeout"


def test_a_dead_drivers_running_work_is_killed_and_its_idle_workers_stop(host: Host) -> None:
    first, second = attached(host, 2)
    host.boxes[0] = Executing(DRIVER, 1, 0, DRIVER)
    host.core.client_ended(DRIVER, host.now)
    assert KillProcess(first) in host.effects
    assert [message.dead for message in host.take_sent(second)] == [True]
    host.core.receive(second, m.WorkerFree(2), host.now)
    assert [type(message) for message in host.take_sent(second)] == [m.Stop]
    host.core.client_ended(DRIVER, host.now)


def test_blocked_workers_release_their_cpu_and_reacquire_it_on_resuming(host: Host) -> None:
    workers = attached(host, 2)
    host.demand(3)
    assert host.take_sent() == []
    host.core.receive(workers[0], m.Blocked(), host.now)
    (third,) = host.start_workers()
    assert [type(message) for message in host.take_sent(third)] == [m.Welcome, m.Attach]
    host.core.receive(workers[0], m.Unblocked(), host.now)
    assert host.core.resources.available["CPU"] == -m.UNIT
    states = [worker["state"] for worker in host.core.status.all()["workers"]]
    assert states == ["attached"] * 3


def test_new_worker_is_reassigned_from_the_driver_to_a_blocked_parent_task() -> None:
    """Blocked may arrive before the parent's Demand. No later event triggers matching, so a timer must."""
    host = Host(cpus=1)
    host.driver()
    (parent,) = attached(host)
    host.core.receive(parent, m.Blocked(), host.now)
    (other,) = host.start_workers()
    host.take_sent()
    host.core.receive(parent, m.Demand(DRIVER, CPU, 1, depth=1), host.now)
    assert host.take_sent(other) == [], "its client may be about to send it something"
    host.pass_time(Limits().fresh_s)
    assert [type(message) for message in host.take_sent(other)] == [m.Detach]


def test_node_reclaims_the_newest_workers_when_unblocked_tasks_oversubscribe_its_cpus(host: Host) -> None:
    parents = attached(host, 2)
    host.demand(4)
    for parent in parents:
        host.core.receive(parent, m.Blocked(), host.now)
    children = host.start_workers()
    assert len(children) == 2
    host.take_sent()
    host.boxes.update(dict.fromkeys(range(4), Executing(DRIVER, 1, 0, DRIVER)))
    for parent in parents:
        host.core.receive(parent, m.Unblocked(), host.now)
    assert host.core.resources.available["CPU"] == -2 * m.UNIT
    host.pass_time(OVERBOOKED_S)
    detached = {effect.to: type(effect.message) for effect in host.effects if isinstance(effect, Send)}
    assert detached == dict.fromkeys(children, m.Detach), "the last that came"
    host.effects.clear()
    host.pass_time(OVERBOOKED_S)
    assert host.take_sent() == [], "they are on their way"


def test_idle_worker_does_not_count_as_oversubscription(host: Host) -> None:
    parents = attached(host, 2)
    host.demand(3)
    host.core.receive(parents[0], m.Blocked(), host.now)
    (child,) = host.start_workers()
    host.take_sent()
    host.boxes.update(dict.fromkeys(range(2), Executing(DRIVER, 1, 0, DRIVER)))
    host.core.receive(parents[0], m.Unblocked(), host.now)
    host.pass_time(OVERBOOKED_S)
    assert host.take_sent(child) == []


def test_node_reclaims_an_unblocked_worker_from_a_client_that_has_no_more_tasks(host: Host) -> None:
    (worker,) = attached(host)
    host.core.receive(worker, m.Blocked(), host.now)
    host.demand(0)  # like a lease that was returned while the worker was blocked
    host.core.receive(worker, m.Unblocked(), host.now)
    host.take_sent()
    host.boxes.clear()
    host.pass_time(10.0)
    assert [type(message) for message in host.take_sent(worker)] == [m.Detach]


def test_logs_go_to_the_driver_of_the_workers_job(host: Host) -> None:
    (worker,) = attached(host)
    assert host.core.outputs.wrote(worker, 1, [("f", b"hello\n")])
    assert host.take_sent(DRIVER) == [m.Log(worker, 100, 1, [("f", b"hello\n")])]
    assert not host.core.outputs.wrote(b"?" * 16, 1, [("f", b"lost\n")])
    assert host.take_sent() == []


def test_driver_can_flush_only_the_output_of_its_own_workers(host: Host) -> None:
    host.driver(OTHER)
    (worker,) = attached(host)
    host.core.receive(DRIVER, Flush(7, []), host.now)
    host.core.receive(DRIVER, Flush(8, [worker, b"?" * 16]), host.now)
    host.core.receive(OTHER, Flush(9, [worker]), host.now)
    asked = [effect for effect in host.effects if type(effect) is FlushOutput]
    assert [(effect.workers, effect.then.message.request) for effect in asked] == [
        ([worker], 7),
        ([worker], 8),
        ([], 9),
    ]


def test_output_reading_resumes_when_the_driver_catches_up_or_exits(host: Host) -> None:
    (worker,) = attached(host)
    host.core.receive(DRIVER, Shown(worker, 2), host.now)
    host.core.client_ended(DRIVER, host.now)
    assert [effect for effect in host.effects if type(effect) is ReadOutput] == [
        ReadOutput(worker, 2),
        ReadOutput(worker, 0),
    ]


def test_infeasible_resource_request_is_rejected_immediately(host: Host) -> None:
    host.demand(1, {"CPU": 3 * m.UNIT})
    (reply,) = host.take_sent(DRIVER)
    assert isinstance(reply, m.Infeasible)
    assert "CPU 3" in reply.text


def test_brief_status_includes_resources_but_omits_detailed_tables(host):
    attached(host)
    host.core.receive(DRIVER, m.StatusRequest(4, brief=True), 0.0)
    (reply,) = host.take_sent(DRIVER)
    assert reply.status.pop("accepts_work") is True
    assert sorted(reply.status) == ["labels", "members", "node", "pid", "resources", "store"]
    assert reply.status.items() <= host.core.status.all().items()


def test_status_reports_resource_availability_and_demand_as_well_as_store_usage(host: Host) -> None:
    attached(host)
    host.core.status.store_changed(10, 100, 0)
    host.core.receive(DRIVER, m.StatusRequest(4), 0.0)
    (reply,) = host.take_sent(DRIVER)
    assert reply.request == 4
    assert reply.status["resources"]["available"]["CPU"] == 1.0
    assert reply.status["store"] == {"used": 10, "capacity": 100, "spilled": 0}
    assert reply.status["demands"][0]["attached"] == 1
    assert host.core.segments_in_use() == []


def test_status_shows_no_pid_for_a_worker_that_is_still_starting(host: Host) -> None:
    """`os.kill(0, ...)` would end the program that kills all workers of this list."""
    host.demand(1)
    assert [(worker["state"], worker["pid"]) for worker in host.core.status.all()["workers"]] == [("starting", None)]
    assert "pid -        starting" in describe("default", host.core.status.all())
    host.start_workers()
    assert [worker["pid"] for worker in host.core.status.all()["workers"]] == [100]


def test_idle_worker_is_asked_to_stop_and_stays_usable_if_it_refuses(host: Host) -> None:
    (worker,) = attached(host)
    host.demand(0)
    host.pass_time(3.0)
    host.core.receive(worker, m.WorkerFree(1), host.now)
    host.take_sent()
    host.pass_time(31.0)
    assert [type(message) for message in host.take_sent(worker)] == [m.Stop]
    host.core.receive(worker, m.WorkerFree(1), host.now)
    host.demand(1)
    assert [type(message) for message in host.take_sent(worker)] == [m.Attach]


def test_worker_of_a_finished_job_cannot_refuse_to_stop(host: Host) -> None:
    """Otherwise Stop and WorkerFree would alternate forever, thousands of times per second."""
    (worker,) = attached(host)
    host.core.client_ended(DRIVER, host.now)
    (detach,) = [said for said in host.take_sent(worker) if isinstance(said, m.Detach)]
    host.core.receive(worker, m.WorkerFree(detach.epoch), host.now)
    assert host.take_sent(worker) == [m.Stop(over=True)]


def test_request_to_end_a_job_is_acknowledged_after_all_its_workers_exit(host: Host) -> None:
    """A worker with an uninterruptible task is killed first, and an idle one after a longer timeout."""
    busy, idle = attached(host, 2)
    host.boxes[0] = Executing(DRIVER, 1, 0, DRIVER)
    host.core.receive(DRIVER, EndJob(7), host.now)
    assert host.take_sent() == [m.Stop(over=True), m.Stop(over=True)]
    host.pass_time(TASKS_END_S)
    assert [effect for effect in host.effects if isinstance(effect, KillProcess)] == [KillProcess(busy)]
    host.core.worker_ended(busy, 9, host.now, "", "")
    assert m.Ack(7) not in host.take_sent()
    host.pass_time(END_S)
    assert KillProcess(idle) in host.effects
    host.core.worker_ended(idle, 9, host.now, "", "")
    assert m.Ack(7) in host.take_sent(DRIVER)
    host.core.check()


@pytest.mark.parametrize("is_fetched", [True, False])
def test_host_is_busy_until_the_files_of_a_command_are_fetched_or_a_day_has_passed(
    host: Host, is_fetched: bool
) -> None:
    (worker,) = attached(host)
    host.core.receive(worker, m.JobFiles(b"/copy"), host.now)
    host.pass_time(30 * 3600)
    host.core.host.has_job_files = lambda copy: copy == b"/copy"
    host.demand(0)
    host.core.worker_ended(worker, 0, host.now, "", "")
    host.core.client_ended(DRIVER, host.now)
    host.pass_time(23 * 3600)
    assert host.core.status.load()["busy"] == 1
    host.core.host.has_job_files = lambda copy: not is_fetched
    host.pass_time(10 if is_fetched else 3600)
    assert host.core.status.load()["busy"] == 0


def test_left_calls_are_added_up_without_waiting_for_busy_or_dead_workers() -> None:
    host = Host(cpus=4)
    host.driver()
    busy, dying, *others = attached(host, 4)
    host.boxes[0] = Executing(DRIVER, 1, 0, DRIVER)
    host.core.receive(DRIVER, m.AskLeftCalls(7), host.now)
    assert host.take_sent(busy) == []
    for worker in others:
        host.core.receive(worker, m.LeftCalls(7, {"Log.write": 2}, has_ended=False), host.now)
    host.core.worker_ended(dying, 9, host.now, "", "")
    assert m.LeftCalls(7, {"Log.write": 4}, has_ended=True) in host.take_sent(DRIVER)


def test_worker_that_becomes_free_during_job_shutdown_is_stopped(host: Host) -> None:
    """Otherwise it would stay idle, and the program would wait until it was killed."""
    (worker,) = attached(host)
    host.demand(0)
    host.pass_time(3.0)
    (detach,) = host.take_sent(worker)
    host.core.receive(DRIVER, EndJob(7), host.now)
    host.take_sent()
    host.core.receive(worker, m.WorkerFree(detach.epoch), host.now)
    assert host.take_sent(worker) == [m.Stop(over=True)]


def test_node_reclaims_a_surplus_worker_only_after_its_running_task_finishes(host: Host) -> None:
    (worker,) = attached(host)
    host.boxes[0] = Executing(DRIVER, 1, 0, DRIVER)
    host.demand(0)
    host.pass_time(2.0)
    assert host.take_sent() == []
    host.boxes.clear()
    host.pass_time(2.0)
    (detach,) = host.take_sent(worker)
    assert type(detach) is m.Detach
    host.core.receive(worker, m.WorkerFree(detach.epoch), host.now)
    host.pass_time(100.0)
    assert host.timers.next_deadline() is None


def test_node_backs_off_from_forking_after_repeated_worker_startup_failures() -> None:
    host = Host()
    host.driver()
    host.demand(1)
    for _ in range(3):
        (spawn,) = [effect for effect in host.effects if isinstance(effect, Spawn)]
        host.effects.clear()
        host.core.worker_ended(spawn.peer, 256, host.now, "", "")
    assert any(isinstance(effect, Warn) for effect in host.effects)
    assert not any(isinstance(effect, Spawn) for effect in host.effects)
    assert "fail to start" in host.core.status.all()["demands"][0]["waits_for"]
    host.effects.clear()
    host.pass_time(1.0)
    assert len(host.start_workers()) == 1


def test_idle_worker_of_another_job_is_stopped_at_the_worker_limit() -> None:
    host = Host(workers_max=1)
    host.driver()
    (worker,) = attached(host)
    host.demand(0)
    host.pass_time(2.0)
    host.core.receive(worker, m.WorkerFree(1), host.now)
    host.driver(OTHER)
    host.demand(1, peer=OTHER)
    assert [type(message) for message in host.take_sent(worker)] == [m.Stop]
    assert "which is its limit" in host.core.status.all()["demands"][0]["waits_for"]
    host.core.worker_ended(worker, 0, host.now, "", "")
    assert len(host.start_workers()) == 1


def test_tasks_that_request_no_resources_have_a_separate_worker_limit() -> None:
    host = Host(zero_cpu_workers_max=2)
    host.driver()
    host.demand(5, {})
    host.start_workers()
    assert len(host.start_workers()) == 0
    assert "without resources" in host.core.status.all()["demands"][0]["waits_for"]


def test_idle_worker_is_reclaimed_from_the_driver_for_a_nested_task_instead_of_forking() -> None:
    host = Host(cpus=4)
    host.driver()
    (first,) = attached(host)
    host.now += 1.0
    host.core.receive(first, m.Demand(DRIVER, CPU, 1, 1), host.now)
    assert [type(message) for message in host.take_sent()] == [m.Detach]


def test_goodbye_message_deregisters_the_client(host: Host) -> None:
    host.core.receive(DRIVER, m.Goodbye(), 0.0)
    assert host.core.status.all()["clients"] == []


def test_dead_workers_references_are_released_after_its_clients_handle_the_death(host: Host) -> None:
    (worker,) = attached(host)
    oid = worker + bytes(12)
    host.core.receive(worker, m.Promote(1, [(oid, m.INLINE, b"v", [])]), 0.0)
    host.core.worker_ended(worker, 9, host.now, "", "")
    assert host.core.status.all()["objects"] == 1
    host.core.receive(DRIVER, m.Hold(2, [(oid, DRIVER)]), 0.0)
    host.core.receive(DRIVER, m.DeathHandled(worker), 0.0)
    assert host.core.status.all()["objects"] == 1
    host.core.receive(DRIVER, m.Release([(oid, 1, True)]), 0.0)
    assert host.core.status.all()["objects"] == 0
    host.core.receive(DRIVER, m.DeathHandled(worker), 0.0)


@pytest.mark.parametrize("partition", ["none", "before the death", "after the death"])
def test_a_dead_workers_segments_are_freed_only_after_all_its_clients_have_listed_theirs(host, partition):
    (worker,) = attached(host)
    far = b"f" * 8
    caller = far + b"caller.."
    host.core.member_up(far, CPU, host.now)
    host.core.matchmaking.workers[worker].state = SERVING
    host.core.receive(caller, m.Follow(worker), host.now)
    if partition == "before the death":
        host.core.member_down(far, "silent", host.now)
    host.core.worker_ended(worker, 9, host.now, "", "")
    if partition == "after the death":
        host.core.member_down(far, "silent", host.now)
    for client, segment in (DRIVER, 1), (caller, 2):
        host.core.receive(client, SegmentsInUse(worker, [segment]), host.now)
    kept = [effect.used for effect in host.effects if type(effect) is DropUnused]
    assert kept == ([[1, 2]] if partition == "none" else [])


def test_dead_borrower_need_not_acknowledge_a_workers_death(host: Host) -> None:
    (worker,) = attached(host)
    oid = worker + bytes(12)
    host.core.receive(worker, m.Promote(1, [(oid, m.INLINE, b"v", [])]), 0.0)
    host.core.worker_ended(worker, 9, host.now, "", "")
    host.core.client_ended(DRIVER, host.now)
    assert host.core.status.all()["objects"] == 0


def test_node_drops_a_worker_request_that_comes_from_a_node_instead_of_a_client(host: Host) -> None:
    far = node_peer(b"f" * 8)
    host.core.member_up(b"f" * 8, CPU, host.now)
    host.effects.clear()
    host.core.receive(far, m.Demand(DRIVER, CPU, 1), host.now)
    assert host.effects == [Warn("node.invalid_message", f"Demand from {far.hex()} is not for a node: dropped")]


def test_driver_with_another_python_version_is_refused() -> None:
    host = Host()
    for python, refused in (("3.11", False), ("", False), ("3.12", True)):
        host.core.receive(DRIVER, m.Hello("driver", 5, {"python": python}), 0.0)
        (welcome,) = host.take_sent(DRIVER)
        assert bool(welcome.refused) == refused
    assert "3.11" in welcome.refused
    assert "3.12" in welcome.refused
    host.core.receive(OTHER, m.Hello("observer", 6, {"python": "3.12"}), 0.0)
    assert not host.take_sent(OTHER)[0].refused, "one may look"


def test_nodes_with_different_python_versions_do_not_exchange_tasks(host: Host) -> None:
    far, near = b"f" * 8, b"g" * 8
    many = {"CPU": 8 * m.UNIT}
    host.core.member_up(far, many, 0.0, "3.12")
    host.demand(1, many)
    assert any(isinstance(message, m.Infeasible) for message in host.take_sent(DRIVER)), "only that one has so many"
    host.demand(5)
    host.take_sent()
    host.core.receive(far + bytes(8), m.FreeResources(many), 0.0)
    host.core.remote_work.load_changed(far, {"backlog": [(CPU, 3, b"")]}, 0.0)
    assert not [message for message in host.take_sent() if isinstance(message, m.NodeLease | m.FreeResources)]
    host.core.link_ended(far, "it took us for dead", 0.0)
    host.core.member_up(near, many, 0.0, "3.11")
    host.core.receive(near + bytes(8), m.FreeResources(many), 0.0)
    (lease,) = [message for message in host.take_sent() if isinstance(message, m.NodeLease)]
    assert lease.workers == 3
    host.core.member_down(far, "killed", 0.0)
    host.core.check()


def test_task_pinned_to_a_node_with_another_python_gets_an_explanation(host: Host) -> None:
    far = b"f" * 8
    affinity = f"node:{far.hex()}"
    host.demand(1, CPU | {affinity: 1})
    assert "is not a member" in host.take_sent(DRIVER)[-1].text
    host.core.member_up(far, {"CPU": m.UNIT, affinity: 1 << 40}, 0.0, "3.12")
    host.demand(1, CPU | {affinity: 1})
    reply = host.take_sent(DRIVER)[-1]
    assert isinstance(reply, m.Infeasible)
    assert all(part in reply.text for part in (far.hex(), "Python 3.12"))
    host.demand(1, {"CPU": 9 * m.UNIT})
    assert "CPU 9" in host.take_sent(DRIVER)[-1].text


def test_spread_ignores_nodes_with_another_python_version(host: Host) -> None:
    for number in range(8):
        host.core.member_up(b"far%05d" % number, {"CPU": m.UNIT, "spread": 1 << 40}, 0.0, "3.12")
    host.demand(2, CPU | {"spread": 1})
    assert len(host.start_workers()) == 2


def test_only_workers_that_hold_the_needed_resource_are_preempted() -> None:
    host = Host(cpus=2)
    host.driver()
    host.demand(1, {"GPU": m.UNIT})
    (gpu_worker,) = host.start_workers()
    host.demand(1)
    (cpu_worker,) = host.start_workers()
    host.take_sent()
    for slot in range(2):
        host.boxes[slot] = Executing(DRIVER, slot + 1, 0, DRIVER)
    host.pass_time(0.1)
    group = NODE + b"group..."
    host.core.receive(DRIVER, CreateGroup(1, group, DRIVER, "", "PACK", [{"CPU": 2 * m.UNIT}]), host.now)
    host.pass_time(0.0)
    detached = [
        effect.to for effect in host.effects if isinstance(effect, Send) and isinstance(effect.message, m.Detach)
    ]
    assert detached == [cpu_worker]
    assert gpu_worker in host.core.matchmaking.workers


def test_group_is_created_soon_after_the_last_worker_leaves_a_removed_one(host):
    first, second, bundles = NODE + b"first...", NODE + b"second..", [{"CPU": 2 * m.UNIT}]
    host.core.receive(DRIVER, CreateGroup(1, first, DRIVER, "", "PACK", bundles), host.now)

    def settle():
        for _ in range(10):
            host.pass_time(0.001)

    settle()
    host.demand(1, {f"CPU@{first.hex()}": m.UNIT})
    (worker,) = host.start_workers()
    host.core.receive(DRIVER, RemoveGroup(2, first), host.now)
    host.core.receive(DRIVER, CreateGroup(3, second, DRIVER, "", "PACK", bundles), host.now)
    settle()
    assert host.core.groups.coordinator.describe()[second.hex()]["state"] == "PENDING"
    host.core.receive(worker, m.WorkerFree(host.take_sent(worker)[-1].epoch), host.now)
    settle()
    assert host.core.groups.coordinator.describe()[second.hex()]["state"] == "CREATED"


def spawned(host: Host) -> int:
    """Start the workers requested since the last call, and return their number."""
    return len(host.start_workers())


def test_workers_are_forked_in_advance_during_a_burst_of_actor_creations(host: Host) -> None:
    """Two actors can be created at a time. The next two workers are forked meanwhile, and wait for resources."""
    host.demand(2)
    first, second = host.start_workers()
    host.effects.clear()
    host.core.receive(first, BecomeActor(CPU), host.now)
    assert spawned(host) == 0, "it may be the only one that is made"
    host.pass_time(NEXT_ACTOR_S)
    (third,) = host.start_workers()
    host.core.receive(second, BecomeActor(CPU), host.now)
    _, ahead = host.start_workers()
    host.effects.clear()
    host.core.receive(third, BecomeActor(CPU), host.now)
    attached = [e.to for e in host.effects if isinstance(e, Send) and isinstance(e.message, m.Attach)]
    assert attached == [ahead]


def test_no_worker_is_forked_in_advance_for_occasional_actors(host: Host) -> None:
    host.demand(1)
    for _ in range(3):
        (worker,) = host.start_workers()
        host.core.receive(worker, BecomeActor(CPU), host.now)
        assert spawned(host) == 0
        host.pass_time(AHEAD_S)


def test_worker_is_notified_when_a_former_client_dies(host: Host) -> None:
    """It holds the references in its last result until that client sends Taken or dies."""
    (worker,) = attached(host)
    host.demand(0)
    host.pass_time(3.0)
    (detach,) = host.take_sent(worker)
    host.core.receive(worker, m.WorkerFree(detach.epoch), host.now)
    host.take_sent()
    host.core.client_ended(DRIVER, host.now)
    assert m.Detach(DRIVER, 0, dead=True) in host.take_sent(worker)


def test_client_that_violates_the_protocol_is_expelled_with_a_reason(host: Host) -> None:
    [worker] = attached(host)
    host.core.expel(OTHER, "a stranger", host.now)
    assert [type(effect) for effect in host.effects] == [Warn]
    host.effects.clear()
    host.core.expel(worker, "Hold.holders is malformed", host.now)
    assert KillProcess(worker) in host.effects
    assert host.take_sent(worker) == [Expelled("Hold.holders is malformed")]
    assert host.core.clients.pid_of(DRIVER) == 5
    host.core.expel(DRIVER, "it is no message", host.now)
    assert Expelled("it is no message") in host.take_sent(DRIVER)
    assert host.core.clients.pid_of(DRIVER) == 0


def test_worker_cannot_register_as_a_driver(host: Host) -> None:
    [worker] = attached(host)
    host.core.receive(worker, m.Hello("driver", 7, {}), host.now)
    [welcome] = host.take_sent(worker)
    assert welcome.refused == "this node did not start a worker with that ID"


def test_client_cannot_change_the_job_id_of_its_request_for_workers(host: Host) -> None:
    attached(host)
    host.core.receive(DRIVER, m.Demand(OTHER, CPU, 1), host.now)
    host.core.check()
    assert [demand.job for demand in host.core.matchmaking.demands.values()] == [DRIVER]


def templates(host: Host) -> list[Any]:
    """Start the requested workers, and return their templates."""
    requested = [effect.template for effect in host.effects if isinstance(effect, Spawn)]
    host.start_workers()
    return requested


def test_workers_preload_the_modules_listed_in_the_request_for_workers(host: Host) -> None:
    host.demand(1, {"CPU": 2 * m.UNIT}, modules=["torch"])
    (template,) = templates(host)
    assert (template.job, template.cpus, template.modules, template.config["cwd"]) == (DRIVER, 2, ["torch"], "/here")


def test_worker_that_preloaded_modules_for_one_job_is_not_reused_by_another(host: Host) -> None:
    host.driver(OTHER)
    host.demand(1, modules=["torch"])
    host.demand(0, modules=["torch"])
    host.demand(1, peer=OTHER)  # while that worker starts
    assert [template and template.job for template in templates(host)] == [DRIVER, None]
    assert [worker.job for worker in host.core.matchmaking.workers.values()] == [DRIVER, OTHER]


def test_preloaded_modules_are_imported_before_the_first_task() -> None:
    host = Host()
    host.core.receive(DRIVER, m.Hello("driver", 5, {"preload": ["torch"]}), host.now)
    (prepare,) = [effect for effect in host.effects if isinstance(effect, Prepare)]
    host.effects.clear()
    host.demand(1, modules=["pandas", "torch"])
    assert prepare.template.modules == ["torch"]
    assert [template.modules for template in templates(host)] == [["torch", "pandas"]]


def test_modules_are_not_preloaded_for_tasks_with_a_runtime_env(host: Host) -> None:
    host.demand(1, CPU | {f"{ENVIRONMENT}abc": m.UNIT}, modules=["torch"])
    assert templates(host) == [None]


def test_process_that_owns_detached_actors_survives_both_a_kill_request_and_the_drivers_exit(host: Host) -> None:
    owner, plain = attached(host, 2)
    workers = host.core.matchmaking.workers
    for seq, worker in enumerate((owner, plain)):
        host.boxes[workers[worker].slot] = Executing(DRIVER, seq, 0, DRIVER)
        host.core.receive(worker, BecomeActor(CPU), host.now)
    host.core.receive(owner, Outlive(), host.now)
    host.effects.clear()
    for seq, worker in enumerate((owner, plain)):
        host.core.receive(DRIVER, m.Kill(worker, seq, 0, "cancel"), host.now)
    host.core.client_ended(DRIVER, host.now)
    killed = [effect.peer for effect in host.effects if isinstance(effect, KillProcess)]
    assert dict.fromkeys(killed) == {plain: None}
    assert host.core.clients.config_of(owner)["cwd"] == "/here", "its own workers get the settings of the program"
    host.take_sent()
    host.demand(1, peer=owner)
    host.core.worker_ended(owner, 9, host.now, "", "")
    assert host.core.matchmaking.demands == {}
    host.take_sent()


def test_current_and_new_clients_are_notified_of_host_shutdown(host: Host) -> None:
    host.core.leave(20.0, host.now)
    assert host.take_sent(DRIVER) == [HostLeaves(20.0)]
    host.pass_time(5.0)
    host.core.receive(OTHER, m.Hello("driver", 6), host.now)
    assert HostLeaves(15.0) in host.take_sent(OTHER)
