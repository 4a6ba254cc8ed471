"""zmesh runs on builds of Python without the newer system calls of Linux."""

import os
import select
import signal
import subprocess

import pytest

from zmesh._system import linux


@pytest.fixture(autouse=True)
def as_with_conda(monkeypatch: pytest.MonkeyPatch) -> None:
    for module, name in ((os, "memfd_create"), (os, "pidfd_open"), (signal, "pidfd_send_signal")):
        monkeypatch.delattr(module, name, raising=False)


def test_a_sealed_file_keeps_its_size() -> None:
    with open(linux.memory_file("test"), "r+b") as file:
        assert not os.get_inheritable(file.fileno())
        file.truncate(10)
        assert not linux.is_sealed(file.fileno())
        linux.seal(file.fileno())
        assert linux.is_sealed(file.fileno())
        for size in (9, 11):
            with pytest.raises(PermissionError):
                file.truncate(size)


def test_a_process_is_killed_and_watched_by_its_descriptor() -> None:
    with subprocess.Popen(["sleep", "60"]) as process, open(linux.watch_process(process.pid), "rb", 0) as pidfd:
        linux.signal_process(pidfd.fileno(), signal.SIGKILL)
        assert select.select([pidfd], [], [], 30)[0]
        assert process.wait() == -signal.SIGKILL
        with pytest.raises(ProcessLookupError):
            linux.signal_process(pidfd.fileno(), signal.SIGKILL)
    with pytest.raises(ProcessLookupError):
        linux.watch_process(process.pid)
