"""How a slot and its driver take turns, without a mesh."""

import math
import pathlib
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue
from typing import Any

import pytest

from tests.until import until
from zmesh import tune
from zmesh.tune import reporting
from zmesh.tune._execution import session, slots
from zmesh.tune._execution.session import IDLE, PAUSED, REPORTED, TrialRequest, TrialSession
from zmesh.tune._execution.slots import ENDED, Slot


def train(config: dict[str, Any]) -> None:
    for step in range(1, 4):
        tune.report({"step": step})


class Late(Slot):
    """Has the trial wait for a decision just after the slot has decided to tell of its first report."""

    function = staticmethod(train)

    def _wait(self) -> str:
        state = super()._wait()
        if state == REPORTED:
            trial = self._trial
            assert trial is not None
            until(lambda: trial.is_waiting or trial.iteration == 3)
        return state


def test_a_trial_that_waits_is_named_though_its_reports_were_told_before(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(slots, "DELIVER_S", 0.0)
    monkeypatch.setattr(slots, "get_runtime_context", lambda: NoMesh)
    slot = Late({}, {}, ("elsewhere", 0), str(tmp_path))
    events, state = slot.run_trials([TrialRequest("t", "t", {}, str(tmp_path / "t"), until=2)], 60.0)
    if state == REPORTED:  # else the trial was faster than the slot
        assert [row[0] for row in events[0][1]] == [1, 2]
        events, state = slot.advance()
        assert events == [("t", [], None)]
    assert state == PAUSED
    events, state = slot.advance("t", 9.0)
    while state != IDLE:
        more, state = slot.advance()
        events += more
    assert events[-1][2] == ENDED


def train_in_threads(config: dict[str, Any]) -> None:
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda step: tune.report({"step": step}), range(40)))


class Threads(Slot):
    """Its trial reports from several threads."""

    function = staticmethod(train_in_threads)


def test_threads_of_a_trial_wait_for_their_decisions_in_turn(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(slots, "get_runtime_context", lambda: NoMesh)
    slot = Threads({}, {}, ("elsewhere", 0), str(tmp_path))
    events, state = slot.run_trials([TrialRequest("t", "t", {}, str(tmp_path / "t"), until=0)], 60.0)
    while state != IDLE:
        more, state = slot.advance("t" if state == PAUSED else "", 0)
        events += more
    assert [row[0] for _, rows, _ in events for row in rows] == list(range(1, 41))


class NoMesh:
    """Stands for the context of a task."""

    @staticmethod
    def work_in_this_thread() -> None:
        """There is none."""


def train_and_save(config: dict[str, Any]) -> None:
    for loss in (3, 1, 4, 2, 5, 6):
        tune.report({"loss": loss}, tune.Checkpoint.from_dict({"loss": loss}))


@pytest.mark.parametrize(
    ("keeps", "wanted"),
    [
        (tune.CheckpointConfig(), [3, 1, 4, 2, 5, 6]),
        (tune.CheckpointConfig(num_to_keep=2), [5, 6]),
        (tune.CheckpointConfig(2, "loss", "min"), [1, 2, 6]),
    ],
)
def test_checkpoints_that_would_not_be_kept_are_gone_before_the_driver_hears_of_them(
    keeps: Any, wanted: list[int], tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(session, "UNSAVED_S_MAX", math.inf)
    trial = TrialSession(
        TrialRequest("t", "t", {}, str(tmp_path)), {}, math.inf, SimpleQueue(), 1, str(tmp_path), keeps
    )
    monkeypatch.setattr(reporting, "current", trial)
    train_and_save({})
    rows = trial.take_rows()
    assert len(rows) == 6
    assert [row[4].to_dict()["loss"] for row in rows if row[4] is not None] == wanted
    assert len(list(tmp_path.glob("*/values.pickle"))) == len(wanted)
