"""The protocol between a slot and the controller, tested without a mesh."""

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
from zmesh.tune._execution.session import IDLE, PAUSED, REPORTED, TrialRequest, checkpoint_of, iteration_of
from zmesh.tune._execution.slots import ENDED, Slot


@pytest.fixture(autouse=True)
def shared_folder(tmp_path):
    """Without a study.db in the directory, a slot would assume that it is on another host and connect to a mesh."""
    (tmp_path / "study.db").touch()
    yield
    assert not zmesh.is_initialized()


def train(config: dict[str, Any]) -> None:
    for step in range(1, 4):
        tune.report({"step": step})


class RacingSlot(Slot):
    """Forces a race: the trial blocks for a decision after `_wait` has returned, but before its reports are sent."""

    function = staticmethod(train)

    def _wait(self) -> str:
        state = super()._wait()
        if state == REPORTED:
            trial = self._trial
            assert trial is not None
            until(lambda: trial.is_waiting or trial.iteration == 3)
        return state


def test_a_waiting_trial_gets_an_event_even_if_its_reports_were_already_delivered(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(slots, "DELIVER_S", 0.0)
    monkeypatch.setattr(slots, "get_runtime_context", lambda: StubContext)
    slot = RacingSlot({}, {}, ("elsewhere", 0), str(tmp_path))
    events, state, _ = slot.run_trials([TrialRequest("t", "t", {}, str(tmp_path / "t"), until=2)], 60.0)
    if state == REPORTED:  # otherwise the trial blocked before the slot woke up
        assert [iteration_of(row) for row in events[0][1]] == [1, 2]
        events, state, _ = slot.advance()
        assert events == [("t", [], None)]
    assert state == PAUSED
    events, state, _ = slot.advance("t", 9.0)
    while state != IDLE:
        new_events, state, _ = slot.advance()
        events += new_events
    assert events[-1][2] == ENDED


def train_in_threads(config: dict[str, Any]) -> None:
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda step: tune.report({"step": step}), range(40)))


class ThreadedSlot(Slot):
    """Runs a trial that reports from several threads."""

    function = staticmethod(train_in_threads)


def test_concurrent_reports_wait_for_their_decisions_one_at_a_time(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(slots, "get_runtime_context", lambda: StubContext)
    slot = ThreadedSlot({}, {}, ("elsewhere", 0), str(tmp_path))
    events, state, _ = slot.run_trials([TrialRequest("t", "t", {}, str(tmp_path / "t"), until=0)], 60.0)
    while state != IDLE:
        new_events, state, _ = slot.advance("t" if state == PAUSED else "", 0)
        events += new_events
    assert [iteration_of(row) for _, rows, _ in events for row in rows] == list(range(1, 41))


class StubContext:
    """A stub of the runtime context."""

    @staticmethod
    def work_in_this_thread() -> None:
        """Do nothing, since there is no task."""


class CheckpointingSlot(Slot):
    @staticmethod
    def function(config):
        for step in range(5):
            tune.report({"step": step}, tune.Checkpoint.from_dict({"step": step}))
            config["returned"].append(step)


def test_report_returns_only_after_the_controller_has_the_checkpoint(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(slots, "get_runtime_context", lambda: StubContext)
    monkeypatch.setattr(slots, "run_function", lambda trial, function, parameters: function({"returned": returned}))
    slot, returned, received = CheckpointingSlot({}, {}, (socket.gethostname(), 0), str(tmp_path)), [], []
    events, state, _ = slot.run_trials([TrialRequest("t", "t", {}, str(tmp_path / "t"))], 60.0)
    while state != IDLE:
        assert set(returned) <= set(received)
        received += [checkpoint_of(row).to_dict()["step"] for _, rows, _ in events for row in rows]
        events, state, _ = slot.advance("t" if state == PAUSED else "", math.inf)
    assert returned == received == list(range(5))


class WritingSlot(Slot):
    @staticmethod
    def function(config):
        pathlib.Path("notes").touch()


def test_a_trial_whose_files_cannot_be_sent_fails_and_the_rest_of_its_batch_does_not(tmp_path, monkeypatch):
    def snapshot_files(directory, names):
        if directory.endswith("first"):
            raise PermissionError

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(slots, "get_runtime_context", lambda: StubContext)
    monkeypatch.setattr(slots.host_folder, "host_path", lambda folder, marker: (folder, False))
    monkeypatch.setattr(slots.host_folder, "snapshot_files", snapshot_files)
    slot = WritingSlot({}, {}, ("elsewhere", 0), str(tmp_path))
    requests = [TrialRequest(name, name, {}, str(tmp_path / name)) for name in ("first", "second")]
    events, state, files = slot.run_trials(requests, 60.0)
    while state != IDLE:
        new_events, state, new_files = slot.advance()
        events, files = events + new_events, files | new_files
    assert events == [("first", [], slots.FAILED), ("second", [], ENDED)]
    assert {name: [*changes.written] for name, changes in files.items()} == {"second": ["notes"]}
    with pytest.raises(PermissionError, match=f"the trial's files are in {tmp_path}/first"):
        slot.error("first")
