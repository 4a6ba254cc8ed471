"""Actors resume from their last checkpoint, after a restart and in a later program."""

import os
import pathlib
import re
import signal
import threading

import pytest

import zmesh
from tests.until import until
from zmesh._runtime.worker import checkpoints
from zmesh.exceptions import ActorDiedError, ConfigError
from zmesh.util.checkpoint import Store


class Counter:
    def __init__(self) -> None:
        self.count = 0

    def add(self) -> int:
        self.count += 1
        return self.count

    def pid(self) -> int:
        return os.getpid()

    def __zmesh_save__(self) -> int:
        return self.count

    def __zmesh_restore__(self, count: int) -> None:
        self.count = count


class AsyncCounter(Counter):
    async def add(self) -> int:  # type: ignore[override]
        return Counter.add(self)


@pytest.mark.slow
def test_a_killed_actor_resumes_from_its_last_checkpoint(tmp_path: pathlib.Path) -> None:
    store = Store(tmp_path)
    with zmesh.init("local", num_cpus=2):
        for cls, options in ((Counter, {}), (Counter, {"max_concurrency": 2}), (AsyncCounter, {})):
            name = f"{cls.__name__}{len(options)}"
            remote = zmesh.remote(checkpoint=store, checkpoint_s=0.05, max_restarts=1, max_task_retries=-1, **options)
            counter = remote(cls).options(name=name).remote()
            assert max(zmesh.get([counter.add.remote() for _ in range(3)])) == 3
            assert until(lambda: store.load(f"default/{name}") == 3)  # noqa: B023  # called at once
            os.kill(zmesh.get(counter.pid.remote()), signal.SIGKILL)
            assert zmesh.get(counter.add.remote()) == 4
            del counter


def test_only_a_named_actor_resumes_from_its_checkpoint_in_a_later_job(tmp_path: pathlib.Path) -> None:
    store = Store(tmp_path)
    remote = zmesh.remote(checkpoint=store)(Counter)
    for program in range(1, 3):
        with zmesh.testing.mesh():
            named, other = remote.options(name="named").remote(), remote.remote()
            assert zmesh.get([named.add.remote(), other.add.remote()]) == [program, 1]
            del named, other
            assert zmesh.get(zmesh.remote(abs).remote(-1)) == 1
    assert [file.name for file in tmp_path.iterdir()] == ["default%2Fnamed"]


def test_checkpointing_requires_a_save_method_and_a_store(tmp_path: pathlib.Path) -> None:
    with zmesh.testing.mesh(), pytest.raises(ConfigError, match="requires dict to define __zmesh_save__"):
        zmesh.remote(checkpoint=Store(tmp_path))(dict).remote()
    with pytest.raises(ConfigError, match="checkpoint must be a"):
        zmesh.remote(checkpoint=str(tmp_path))(Counter)


class UnreliableStore(Store):
    """Fails one load each time that the file `outage` is created."""

    def __init__(self, path):
        super().__init__(path)
        self.outage = path / "outage"

    def load(self, name, default=None):
        if self.outage.exists():
            self.outage.unlink()
            raise OSError("unreachable")
        return super().load(name, default)


@pytest.mark.slow
@pytest.mark.expects_warnings("actors.state_not_loaded")
def test_checkpoint_storage_outage_delays_a_restart_but_fails_the_first_start(tmp_path):
    store = UnreliableStore(tmp_path)
    remote = zmesh.remote(checkpoint=store, checkpoint_s=0.05, max_restarts=1, max_task_retries=-1)(Counter)
    with zmesh.init("local", num_cpus=1):
        counter = remote.options(name="counter").remote()
        assert zmesh.get(counter.add.remote()) == 1
        assert until(lambda: store.load("default/counter") == 1)
        store.outage.touch()
        os.kill(zmesh.get(counter.pid.remote()), signal.SIGKILL)
        assert zmesh.get(counter.add.remote()) == 2
        store.outage.touch()
        with pytest.raises(ActorDiedError, match="unreachable"):
            zmesh.get(remote.remote().add.remote())


@pytest.mark.expects_warnings("actors.state_not_loaded")
def test_a_restart_gives_up_on_checkpoint_storage_that_stays_down(tmp_path, monkeypatch, caplog):
    store, waits = UnreliableStore(tmp_path), []
    store.outage.touch()
    monkeypatch.setattr(checkpoints, "sleep", lambda seconds: (waits.append(seconds), store.outage.touch()))
    monkeypatch.setattr(checkpoints, "monotonic", lambda: sum(waits))
    with pytest.raises(OSError, match="unreachable"):
        checkpoints.Checkpoints(Counter(), store, "counter", 1.0, is_persistent=True, is_sequential=True).restore(
            is_restart=True
        )
    assert sum(waits) == checkpoints.RESTORE_TIMEOUT_S
    assert caplog.text.count("retrying") == 1


@pytest.mark.expects_warnings("actors.state_not_saved")
def test_an_actor_does_not_resume_from_before_a_state_that_could_not_be_pickled(tmp_path):
    def start():
        saver = checkpoints.Checkpoints(actor := Counter(), store, "counter", 1, is_persistent=True, is_sequential=True)
        saver.restore()
        return actor, saver

    store = Store(tmp_path)
    actor, saver = start()
    for actor.count in threading.Lock(), 1:
        saver.save()
    assert start()[0].count == 1
    actor.count = threading.Lock()
    saver.finish()
    with pytest.raises(ConfigError, match=r"state of counter is lost.*lock") as caught:
        start()
    store.delete(re.search(r"delete\('(.*)'\)", str(caught.value))[1])
    assert start()[0].count == 1
