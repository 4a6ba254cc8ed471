"""How a slot and its driver take turns, without a mesh."""

import math
import pathlib
import socket
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import zmesh
from tests.until import until
from zmesh import tune
from zmesh.tune._execution import slots
from zmesh.tune._execution.session import IDLE, PAUSED, REPORTED, TrialRequest
from zmesh.tune._execution.slots import ENDED, Slot


@pytest.fixture(autouse=True)
def shared_folder(tmp_path):
    """Without the driver's database, a slot would take itself for one on another host, and connect to a mesh."""
    (tmp_path / "study.db").touch()
    yield
    assert not zmesh.is_initialized()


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


class Saves(Slot):
    @staticmethod
    def function(config):
        for step in range(5):
            tune.report({"step": step}, tune.Checkpoint.from_dict({"step": step}))
            config["returned"].append(step)


def test_report_returns_only_after_the_controller_has_the_checkpoint(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(slots, "get_runtime_context", lambda: NoMesh)
    monkeypatch.setattr(slots, "run_function", lambda trial, function, parameters: function({"returned": returned}))
    slot, returned, received = Saves({}, {}, (socket.gethostname(), 0), str(tmp_path)), [], []
    events, state = slot.run_trials([TrialRequest("t", "t", {}, str(tmp_path / "t"))], 60.0)
    while state != IDLE:
        assert set(returned) <= set(received)
        received += [row[4].to_dict()["step"] for _, rows, _ in events for row in rows]
        events, state = slot.advance("t" if state == PAUSED else "", math.inf)
    assert returned == received == list(range(5))
