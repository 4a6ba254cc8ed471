"""The state machine of a training run, tested without processes."""

import random
from typing import Any

import pytest

from zmesh._runs.checkpoints import Checkpoint
from zmesh.exceptions import ActorDiedError
from zmesh.train._execution.gang import (
    BARRIER,
    REPORT,
    ROOT_CAUSE_WAIT_MULTI_HOST_S,
    ROOT_CAUSE_WAIT_S,
    STALL_WARNING_S,
    FailureKind,
    Gang,
    GangConfig,
    GangStatus,
)
from zmesh.tune._study import MAX_HOST_LOSSES
from zmesh.tune.experiment import Trial


def started_gang(size: int, hosts: int = 1, **options: Any) -> Gang:
    gang = Gang(GangConfig(size, options.pop("max_ranks", size), **options), Trial(0, "t", "", {}))
    gang.on_started(size, hosts, 0.0)
    return gang


def report(gang: Gang, now: float, with_checkpoint: bool = False) -> bool:
    """Report the next sequence number from all ranks, and return whether the gang restarts."""
    number = len(gang.trial.rows) + 1
    checkpoint = Checkpoint("somewhere") if with_checkpoint else None
    replies = [
        gang.collective_call(rank, REPORT, ({"n": number, "rank": rank}, checkpoint), now) for rank in range(gang.size)
    ]
    assert replies[:-1] == [None] * (gang.size - 1)
    arguments = replies[-1]
    assert arguments is not None
    return gang.report(arguments[0][0], [part for _, part in arguments], now, now)


def reported_numbers(gang: Gang) -> list[int]:
    return [row[3]["n"] for row in gang.trial.rows]


def test_random_failures_neither_lose_nor_duplicate_reports() -> None:
    """The run makes ten reports, and every second one has a checkpoint."""
    for seed in range(300):
        rng = random.Random(seed)
        gang = Gang(GangConfig(2, 4, max_failures=-1), Trial(0, "t", "", {}))
        now = 0.0
        while gang.status != GangStatus.FINISHED:
            now += 1.0
            gang.check()
            if gang.status == GangStatus.PENDING:
                gang.on_started(gang.size_for(rng.randrange(6)), rng.randrange(1, 3), now)
            elif gang.status == GangStatus.FAILING:
                gang.tick(now)
            elif rng.random() < 0.2:
                rank, kind = rng.randrange(gang.size), rng.choice(list(FailureKind))
                gang.on_rank_failed(rank, ValueError("random failure"), kind, now)
            elif len(gang.trial.rows) < 10:
                gang.set_capacity(rng.randrange(2, 6))
                report(gang, now, with_checkpoint=len(gang.trial.rows) % 2 == 1)
            else:
                for rank in range(gang.size):
                    gang.on_rank_returned(rank, rank, 0)
        assert reported_numbers(gang) == list(range(1, 11)), f"seed {seed}"


def test_a_gang_restarts_from_its_last_checkpoint_until_max_failures() -> None:
    gang = started_gang(2, max_failures=1)
    report(gang, 1, with_checkpoint=True)
    report(gang, 2)
    gang.on_rank_failed(1, ValueError("first"), FailureKind.PROCESS_DIED, 3)
    assert (gang.status, reported_numbers(gang)) == (GangStatus.PENDING, [1])
    gang.on_started(2, 1, 4)
    gang.on_rank_failed(0, ValueError("second"), FailureKind.PROCESS_DIED, 5)
    assert gang.status == GangStatus.FAILED
    assert str(gang.errors[0]) == "second"


def test_a_death_is_the_root_cause_of_an_earlier_connection_error() -> None:
    gang = started_gang(3)
    gang.on_rank_failed(1, ConnectionError("closed by peer"), FailureKind.EXCEPTION, 1)
    assert gang.status == GangStatus.FAILING
    gang.on_rank_failed(0, ActorDiedError("killed"), FailureKind.PROCESS_DIED, 1.1)
    assert gang.status == GangStatus.FAILED
    assert list(gang.errors) == [0, 1]


@pytest.mark.parametrize(("hosts", "wait"), [(1, ROOT_CAUSE_WAIT_S), (2, ROOT_CAUSE_WAIT_MULTI_HOST_S)])
def test_an_exception_fails_the_gang_if_no_death_is_reported_in_time(hosts: int, wait: float) -> None:
    gang = started_gang(2, hosts)
    gang.on_rank_failed(1, ValueError("mine"), FailureKind.EXCEPTION, 1)
    gang.tick(1 + wait * 0.9)
    assert gang.status == GangStatus.FAILING
    gang.tick(1 + wait)
    assert gang.status == GangStatus.FAILED


def test_host_losses_do_not_count_as_failures_up_to_a_limit() -> None:
    gang = started_gang(1)
    for _ in range(MAX_HOST_LOSSES):
        gang.on_rank_failed(0, ActorDiedError("the host left"), FailureKind.HOST_LOST, 1)
        assert gang.status == GangStatus.PENDING
        gang.on_started(1, 1, 1)
    gang.on_rank_failed(0, ActorDiedError("the host left"), FailureKind.HOST_LOST, 1)
    assert gang.status == GangStatus.FAILED


def test_mismatched_collective_calls_fail_immediately() -> None:
    gang = started_gang(2)
    for now in range(3):
        report(gang, now)
    gang.on_rank_returned(1, None, 0)
    gang.collective_call(0, REPORT, ({}, None), 4)
    assert gang.status == GangStatus.FAILED
    assert "rank 1 returned after 3 reports, but rank 0 is waiting in its 4th train.report()" in str(gang.errors[0])
    gang = started_gang(3)
    gang.collective_call(2, BARRIER, None, 1)
    gang.collective_call(0, REPORT, ({}, None), 1)
    assert gang.status == GangStatus.FAILED
    assert "rank 0 is waiting in its 1st train.report(), but rank 2 is in collective.barrier()" in str(gang.errors[0])


def test_a_stalled_collective_call_is_reported_once() -> None:
    gang = started_gang(2)
    gang.collective_call(1, REPORT, ({}, None), 1)
    assert gang.tick(STALL_WARNING_S) is None
    assert gang.tick(1 + STALL_WARNING_S) == "waited 10 s for rank 0 to join rank 1 in its 1st train.report()"
    assert gang.tick(2 + STALL_WARNING_S) is None
    assert gang.status == GangStatus.RUNNING


def test_a_rank_still_running_long_after_another_returned_is_reported() -> None:
    gang = started_gang(2)
    gang.on_rank_returned(0, None, 1)
    assert gang.tick(STALL_WARNING_S) is None
    assert (gang.tick(1 + STALL_WARNING_S), gang.missing()) == ("rank 0 returned 10 s ago", [1])


def test_a_gang_grows_at_a_checkpoint_without_losing_reports() -> None:
    gang = started_gang(2, max_ranks=4)
    gang.set_capacity(3)
    assert not report(gang, 1)
    assert report(gang, 2, with_checkpoint=True)
    assert (gang.status, gang.size_for(3), reported_numbers(gang)) == (GangStatus.PENDING, 3, [1, 2])


@pytest.mark.parametrize(("limit", "starts"), [(0, 1), (7, 8), (-1, 20)])
def test_max_losses_limits_host_losses_independently_of_failures(limit, starts):
    gang = Gang(GangConfig(1, 1, max_failures=3, max_losses=limit), Trial(0, "run", "run", {}))
    while gang.status == GangStatus.PENDING and gang.trial.losses < 20:
        gang.on_started(1, 1, 1)
        gang.on_rank_failed(0, ActorDiedError("the host left"), FailureKind.HOST_LOST, 1)
    assert (gang.trial.losses, gang.trial.failures) == (starts, 0)
