"""Retries of tasks and actors, with processes that end by themselves."""

import os
import pathlib
from collections.abc import Iterator

import pytest

import zmesh as ray

pytestmark = pytest.mark.usefixtures("ray_start")

CRASH = "crash"


class Script:
    """The outcome of each attempt. A file counts the attempts, since their processes may die."""

    def __init__(self, directory, *outcomes):
        self.tally, self.outcomes = directory / "tally", outcomes
        self.tally.touch()

    def attempts(self):
        return self.tally.stat().st_size

    def play(self):
        outcome = self.outcomes[self.attempts()]
        with self.tally.open("a") as file:
            file.write("|")
        if outcome == CRASH:
            os._exit(0)
        if isinstance(outcome, Exception):
            raise outcome
        return outcome


class LineBusyError(Exception):
    pass


@ray.remote(max_retries=1)
def dial(script):
    return script.play()


@ray.remote(max_retries=2, retry_exceptions=[LineBusyError])
def redial(script):
    return script.play()


def test_a_task_whose_worker_dies_runs_again(tmp_path):
    script = Script(tmp_path, CRASH, "connected", "connected twice")
    assert ray.get(dial.remote(script)) == "connected"
    assert script.attempts() == 2


def test_without_retries_the_death_is_the_result(tmp_path):
    script = Script(tmp_path, CRASH, "connected")
    with pytest.raises(ray.exceptions.WorkerCrashedError):
        ray.get(dial.options(max_retries=0).remote(script))
    assert script.attempts() == 1


def test_exceptions_are_retried_if_they_are_listed(tmp_path):
    script = Script(tmp_path, KeyError("no such number"), LineBusyError(), LineBusyError(), "connected")
    with pytest.raises(KeyError):
        ray.get(redial.remote(script))
    assert script.attempts() == 1
    assert ray.get(redial.remote(script)) == "connected"


@ray.remote(max_restarts=2, max_task_retries=-1)
class Recorder:
    def __init__(self, script):
        self.script, self.tape = script, ""

    def record(self):
        self.tape += self.script.play()
        return self.tape


def test_an_actor_restarts_with_fresh_state_until_its_restarts_are_used_up(tmp_path):
    script = Script(tmp_path, "do", "re", CRASH, "mi", CRASH, "fa", "so", CRASH, "la")
    recorder = Recorder.remote(script)
    for tape in ("do", "dore", "mi", "fa", "faso"):
        assert ray.get(recorder.record.remote()) == tape
    for _ in range(2):
        with pytest.raises(ray.exceptions.RayActorError):
            ray.get(recorder.record.remote())
    assert script.attempts() == 8


@ray.remote(max_restarts=1)
class Mortal:
    def die(self) -> None:
        os._exit(1)

    def ping(self) -> bool:
        return ray.get_runtime_context().was_current_actor_reconstructed


def test_a_call_that_may_have_run_is_told_apart_from_a_dead_actor() -> None:
    actor = Mortal.remote()
    assert not ray.get(actor.ping.remote())
    with pytest.raises(ray.exceptions.ActorUnavailableError):
        ray.get(actor.die.remote())
    assert ray.get(actor.ping.remote())
    with pytest.raises(ray.exceptions.ActorDiedError):
        ray.get(actor.die.remote())
    with pytest.raises(ray.exceptions.RayActorError):
        ray.get(actor.ping.remote())


def test_an_actor_ends_itself_or_is_asked_to() -> None:
    @ray.remote
    class Exiting:
        def leave(self) -> None:
            ray.actor.exit_actor()

        def ping(self) -> str:
            return "pong"

    actor = Exiting.remote()
    assert ray.get(actor.__ray_ready__.remote())
    assert ray.get(actor.__ray_call__.remote(lambda self, word: self.ping() + word, "!")) == "pong!"
    with pytest.raises(ray.exceptions.RayActorError):
        ray.get(actor.leave.remote())
    other = Exiting.remote()
    assert ray.get(other.ping.remote()) == "pong"
    other.__ray_terminate__.remote()
    with pytest.raises(ray.exceptions.ActorDiedError):
        ray.get(other.ping.remote())


def test_an_actor_that_cannot_be_made_says_so_at_its_first_call() -> None:
    @ray.remote
    class Broken:
        def __init__(self) -> None:
            raise RuntimeError("no camera")

        def shoot(self) -> None:
            pass

    with pytest.raises(ray.exceptions.ActorDiedError, match="no camera"):
        ray.get(Broken.remote().shoot.remote())


def test_max_calls_gives_each_task_a_worker_of_its_own() -> None:
    @ray.remote(max_calls=1)
    def pid() -> int:
        return os.getpid()

    assert len({ray.get(pid.remote()) for _ in range(3)}) == 3


def test_a_generator_in_step_with_its_reader_is_replayed_after_a_death(tmp_path: pathlib.Path) -> None:
    mark = str(tmp_path / "died")

    @ray.remote(max_retries=1, _generator_backpressure_num_objects=1)
    def stream() -> Iterator[int]:
        for i in range(6):
            if i == 4 and not os.path.exists(mark):
                pathlib.Path(mark).touch()
                os._exit(0)
            yield i

    assert ray.get(list(stream.remote())) == list(range(6))
    assert os.path.exists(mark)
