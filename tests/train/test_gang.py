"""The state machine of a training run, played without processes."""

import random
from typing import Any

import pytest

from zmesh._runs.checkpoints import Checkpoint
from zmesh.exceptions import ActorDiedError
from zmesh.train._execution.gang import (
    BARRIER,
    BROKEN,
    DIED,
    FAILED,
    FINISHED,
    LATE_S,
    LEFT,
    PENDING,
    RAISED,
    REPORT,
    RUNNING,
    SETTLE_HOSTS_S,
    SETTLE_S,
    Gang,
    GangConfig,
)
from zmesh.tune._study import MAX_HOST_LOSSES
from zmesh.tune.experiment import Trial


def gang_of(size: int, hosts: int = 1, **rules: Any) -> Gang:
    gang = Gang(GangConfig(size, rules.pop("most", size), **rules), Trial(0, "t", "", {}))
    gang.on_started(size, hosts, 0.0)
    return gang


def report(gang: Gang, now: float, saves: bool = False) -> bool:
    """Have all ranks report the number of the report; return whether the gang starts anew."""
    number = len(gang.trial.rows) + 1
    checkpoint = Checkpoint("somewhere") if saves else None
    met = [
        gang.collective_call(rank, REPORT, ({"n": number, "rank": rank}, checkpoint), now) for rank in range(gang.size)
    ]
    assert met[:-1] == [None] * (gang.size - 1)
    last = met[-1]
    assert last is not None
    return gang.report(last[0][0], [part for _, part in last], now, now)


def numbers(gang: Gang) -> list[int]:
    return [row[3]["n"] for row in gang.trial.rows]


def test_no_report_is_lost_or_doubled_whatever_happens() -> None:
    """Ten reports, a checkpoint at every second, failures at random: it ends with reports 1 to 10."""
    for seed in range(300):
        rng = random.Random(seed)
        gang = Gang(GangConfig(2, 4, max_failures=-1), Trial(0, "t", "", {}))
        now = 0.0
        while gang.status != FINISHED:
            now += 1.0
            gang.check()
            if gang.status == PENDING:
                gang.on_started(gang.size_for(rng.randrange(6)), rng.randrange(1, 3), now)
            elif gang.status == BROKEN:
                gang.tick(now)
            elif rng.random() < 0.2:
                rank, how = rng.randrange(gang.size), rng.choice([RAISED, DIED, LEFT])
                gang.on_rank_failed(rank, ValueError("chance"), how, now)
            elif len(gang.trial.rows) < 10:
                gang.set_capacity(rng.randrange(2, 6))
                report(gang, now, saves=len(gang.trial.rows) % 2 == 1)
            else:
                for rank in range(gang.size):
                    gang.on_rank_returned(rank, rank, 0)
        assert numbers(gang) == list(range(1, 11)), f"seed {seed}"


def test_a_gang_starts_anew_from_its_last_checkpoint_and_gives_up_at_last() -> None:
    gang = gang_of(2, max_failures=1)
    report(gang, 1, saves=True)
    report(gang, 2)
    gang.on_rank_failed(1, ValueError("first"), DIED, 3)
    assert (gang.status, numbers(gang)) == (PENDING, [1])
    gang.on_started(2, 1, 4)
    gang.on_rank_failed(0, ValueError("second"), DIED, 5)
    assert gang.status == FAILED
    assert str(gang.errors[0]) == "second"


def test_the_death_of_a_rank_is_the_cause_though_others_tell_first_of_a_broken_connection() -> None:
    gang = gang_of(3)
    gang.on_rank_failed(1, ConnectionError("closed by peer"), RAISED, 1)
    assert gang.status == BROKEN
    gang.on_rank_failed(0, ActorDiedError("killed"), DIED, 1.1)
    assert gang.status == FAILED
    assert list(gang.errors) == [0, 1]


@pytest.mark.parametrize(("hosts", "wait"), [(1, SETTLE_S), (2, SETTLE_HOSTS_S)])
def test_an_error_is_a_failure_when_no_death_explains_it(hosts: int, wait: float) -> None:
    gang = gang_of(2, hosts)
    gang.on_rank_failed(1, ValueError("mine"), RAISED, 1)
    gang.tick(1 + wait * 0.9)
    assert gang.status == BROKEN
    gang.tick(1 + wait)
    assert gang.status == FAILED


def test_hosts_that_leave_are_not_failures_of_the_function_but_have_a_limit() -> None:
    gang = gang_of(1)
    for _ in range(MAX_HOST_LOSSES):
        gang.on_rank_failed(0, ActorDiedError("the host left"), LEFT, 1)
        assert gang.status == PENDING
        gang.on_started(1, 1, 1)
    gang.on_rank_failed(0, ActorDiedError("the host left"), LEFT, 1)
    assert gang.status == FAILED


def test_ranks_that_can_never_meet_are_named_at_once() -> None:
    gang = gang_of(2)
    for now in range(3):
        report(gang, now)
    gang.on_rank_returned(1, None, 0)
    gang.collective_call(0, REPORT, ({}, None), 4)
    assert gang.status == FAILED
    assert "rank 1 returned after 3 reports, but rank 0 is waiting in its 4th train.report()" in str(gang.errors[0])
    gang = gang_of(3)
    gang.collective_call(2, BARRIER, None, 1)
    gang.collective_call(0, REPORT, ({}, None), 1)
    assert gang.status == FAILED
    assert "rank 0 is waiting in its 1st train.report(), but rank 2 is in collective.barrier()" in str(gang.errors[0])


def test_a_rank_for_which_others_wait_long_is_mentioned_once() -> None:
    gang = gang_of(2)
    gang.collective_call(1, REPORT, ({}, None), 1)
    assert gang.tick(LATE_S) is None
    assert gang.tick(1 + LATE_S) == "waited 10 s for rank 0 to join rank 1 in its 1st train.report()"
    assert gang.tick(2 + LATE_S) is None
    assert gang.status == RUNNING


def test_a_rank_that_goes_on_long_after_another_has_returned_is_mentioned() -> None:
    gang = gang_of(2)
    gang.on_rank_returned(0, None, 1)
    assert gang.tick(LATE_S) is None
    assert (gang.tick(1 + LATE_S), gang.missing()) == ("rank 0 returned 10 s ago", [1])


def test_a_gang_grows_at_a_checkpoint_and_loses_nothing() -> None:
    gang = gang_of(2, most=4)
    gang.set_capacity(3)
    assert not report(gang, 1)
    assert report(gang, 2, saves=True)
    assert (gang.status, gang.size_for(3), numbers(gang)) == (PENDING, 3, [1, 2])


@pytest.mark.parametrize(("limit", "starts"), [(0, 1), (7, 8), (-1, 20)])
def test_a_separate_limit_on_host_losses(limit, starts):
    gang = Gang(GangConfig(1, 1, max_failures=3, max_losses=limit), Trial(0, "run", "run", {}))
    while gang.status == PENDING and gang.trial.losses < 20:
        gang.on_started(1, 1, 1)
        gang.on_rank_failed(0, ActorDiedError("the host left"), LEFT, 1)
    assert (gang.trial.losses, gang.trial.failures) == (starts, 0)
