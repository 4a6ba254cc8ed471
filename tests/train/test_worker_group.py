"""The state machine of a training run, tested without processes."""

import random
from typing import Any

import pytest

from zmesh._runs.checkpoints import Checkpoint
from zmesh.exceptions import ActorDiedError
from zmesh.train._execution.worker_group import (
    BARRIER,
    REPORT,
    ROOT_CAUSE_WAIT_MULTI_HOST_S,
    ROOT_CAUSE_WAIT_S,
    STALL_WARNING_S,
    FailureKind,
    WorkerGroup,
    WorkerGroupConfig,
    WorkerGroupStatus,
)
from zmesh.tune._study import MAX_HOST_LOSSES
from zmesh.tune.experiment import Trial


def started_group(size: int, hosts: int = 1, **options: Any) -> WorkerGroup:
    group = WorkerGroup(WorkerGroupConfig(size, options.pop("max_ranks", size), **options), Trial(0, "t", "", {}))
    group.on_started(size, hosts, 0.0)
    return group


def report(group: WorkerGroup, now: float, with_checkpoint: bool = False) -> bool:
    """Report the next sequence number from all ranks, and return whether the worker group restarts."""
    number = len(group.trial.rows) + 1
    checkpoint = Checkpoint("somewhere") if with_checkpoint else None
    replies = [
        group.collective_call(rank, REPORT, ({"n": number, "rank": rank}, checkpoint), now)
        for rank in range(group.size)
    ]
    assert replies[:-1] == [None] * (group.size - 1)
    arguments = replies[-1]
    assert arguments is not None
    return group.report(arguments[0][0], [part for _, part in arguments], now, now)


def reported_numbers(group: WorkerGroup) -> list[int]:
    return [row[3]["n"] for row in group.trial.rows]


def test_random_failures_neither_lose_nor_duplicate_reports() -> None:
    """The run makes ten reports, and every second one has a checkpoint."""
    for seed in range(300):
        rng = random.Random(seed)
        group = WorkerGroup(WorkerGroupConfig(2, 4, max_failures=-1), Trial(0, "t", "", {}))
        now = 0.0
        while group.status != WorkerGroupStatus.FINISHED:
            now += 1.0
            group.check()
            if group.status == WorkerGroupStatus.PENDING:
                group.on_started(group.size_for(rng.randrange(6)), rng.randrange(1, 3), now)
            elif group.status == WorkerGroupStatus.FAILING:
                group.tick(now)
            elif rng.random() < 0.2:
                rank, kind = rng.randrange(group.size), rng.choice(list(FailureKind))
                group.on_rank_failed(rank, ValueError("random failure"), kind, now)
            elif len(group.trial.rows) < 10:
                group.set_capacity(rng.randrange(2, 6))
                report(group, now, with_checkpoint=len(group.trial.rows) % 2 == 1)
            else:
                for rank in range(group.size):
                    group.on_rank_returned(rank, rank, 0)
        assert reported_numbers(group) == list(range(1, 11)), f"seed {seed}"


def test_a_worker_group_restarts_from_its_last_checkpoint_until_max_failures() -> None:
    group = started_group(2, max_failures=1)
    report(group, 1, with_checkpoint=True)
    report(group, 2)
    group.on_rank_failed(1, ValueError("first"), FailureKind.PROCESS_DIED, 3)
    assert (group.status, reported_numbers(group)) == (WorkerGroupStatus.PENDING, [1])
    group.on_started(2, 1, 4)
    group.on_rank_failed(0, ValueError("second"), FailureKind.PROCESS_DIED, 5)
    assert group.status == WorkerGroupStatus.FAILED
    assert str(group.errors[0]) == "second"


def test_a_death_is_the_root_cause_of_an_earlier_connection_error() -> None:
    group = started_group(3)
    group.on_rank_failed(1, ConnectionError("closed by peer"), FailureKind.EXCEPTION, 1)
    assert group.status == WorkerGroupStatus.FAILING
    group.on_rank_failed(0, ActorDiedError("killed"), FailureKind.PROCESS_DIED, 1.1)
    assert group.status == WorkerGroupStatus.FAILED
    assert list(group.errors) == [0, 1]


@pytest.mark.parametrize(("hosts", "wait"), [(1, ROOT_CAUSE_WAIT_S), (2, ROOT_CAUSE_WAIT_MULTI_HOST_S)])
def test_an_exception_fails_the_worker_group_if_no_death_is_reported_in_time(hosts: int, wait: float) -> None:
    group = started_group(2, hosts)
    group.on_rank_failed(1, ValueError("mine"), FailureKind.EXCEPTION, 1)
    group.tick(1 + wait * 0.9)
    assert group.status == WorkerGroupStatus.FAILING
    group.tick(1 + wait)
    assert group.status == WorkerGroupStatus.FAILED


def test_host_losses_do_not_count_as_failures_up_to_a_limit() -> None:
    group = started_group(1)
    for _ in range(MAX_HOST_LOSSES):
        group.on_rank_failed(0, ActorDiedError("the host left"), FailureKind.HOST_LOST, 1)
        assert group.status == WorkerGroupStatus.PENDING
        group.on_started(1, 1, 1)
    group.on_rank_failed(0, ActorDiedError("the host left"), FailureKind.HOST_LOST, 1)
    assert group.status == WorkerGroupStatus.FAILED


def test_mismatched_collective_calls_fail_immediately() -> None:
    group = started_group(2)
    for now in range(3):
        report(group, now)
    group.on_rank_returned(1, None, 0)
    group.collective_call(0, REPORT, ({}, None), 4)
    assert group.status == WorkerGroupStatus.FAILED
    assert "rank 1 returned after 3 reports, but rank 0 is waiting in its 4th train.report()" in str(group.errors[0])
    group = started_group(3)
    group.collective_call(2, BARRIER, None, 1)
    group.collective_call(0, REPORT, ({}, None), 1)
    assert group.status == WorkerGroupStatus.FAILED
    assert "rank 0 is waiting in its 1st train.report(), but rank 2 is in collective.barrier()" in str(group.errors[0])


def test_a_stalled_collective_call_is_reported_once() -> None:
    group = started_group(2)
    group.collective_call(1, REPORT, ({}, None), 1)
    assert group.tick(STALL_WARNING_S) is None
    assert group.tick(1 + STALL_WARNING_S) == "waited 300 s for rank 0 to join rank 1 in its 1st train.report()"
    assert group.tick(2 + STALL_WARNING_S) is None
    assert group.status == WorkerGroupStatus.RUNNING


def test_a_rank_still_running_long_after_another_returned_is_reported() -> None:
    group = started_group(2)
    group.on_rank_returned(0, None, 1)
    assert group.tick(STALL_WARNING_S) is None
    assert (group.tick(1 + STALL_WARNING_S), group.missing()) == ("rank 0 returned 300 s ago", [1])


def test_a_worker_group_grows_at_a_checkpoint_without_losing_reports() -> None:
    group = started_group(2, max_ranks=4)
    group.set_capacity(3)
    assert not report(group, 1)
    assert report(group, 2, with_checkpoint=True)
    assert (group.status, group.size_for(3), reported_numbers(group)) == (WorkerGroupStatus.PENDING, 3, [1, 2])


@pytest.mark.parametrize(("limit", "starts"), [(0, 1), (7, 8), (-1, 20)])
def test_max_losses_limits_host_losses_independently_of_failures(limit, starts):
    group = WorkerGroup(WorkerGroupConfig(1, 1, max_failures=3, max_losses=limit), Trial(0, "run", "run", {}))
    while group.status == WorkerGroupStatus.PENDING and group.trial.losses < 20:
        group.on_started(1, 1, 1)
        group.on_rank_failed(0, ActorDiedError("the host left"), FailureKind.HOST_LOST, 1)
    assert (group.trial.losses, group.trial.failures) == (starts, 0)
