"""zmesh runs on builds of Python without the newer system calls of Linux."""

import fcntl
import os
import select
import signal
import subprocess

import pytest

from zmesh import _linux


@pytest.fixture(autouse=True)
def as_with_conda(monkeypatch: pytest.MonkeyPatch) -> None:
    for module, name in ((os, "memfd_create"), (os, "pidfd_open"), (signal, "pidfd_send_signal")):
        monkeypatch.delattr(module, name, raising=False)


def test_a_sealed_file_keeps_its_size() -> None:
    with open(_linux.memfd_create("test"), "r+b") as file:
        assert not os.get_inheritable(file.fileno())
        file.truncate(10)
        fcntl.fcntl(file, _linux.F_ADD_SEALS, _linux.F_SEAL_SHRINK | _linux.F_SEAL_GROW)
        assert fcntl.fcntl(file, _linux.F_GET_SEALS) == _linux.F_SEAL_SHRINK | _linux.F_SEAL_GROW
        for size in (9, 11):
            with pytest.raises(PermissionError):
                file.truncate(size)


def test_a_process_is_killed_and_watched_by_its_descriptor() -> None:
    with subprocess.Popen(["sleep", "60"]) as process, open(_linux.pidfd_open(process.pid), "rb", 0) as pidfd:
        _linux.pidfd_send_signal(pidfd.fileno(), signal.SIGKILL)
        assert select.select([pidfd], [], [], 30)[0]
        assert process.wait() == -signal.SIGKILL
        with pytest.raises(ProcessLookupError):
            _linux.pidfd_send_signal(pidfd.fileno(), signal.SIGKILL)
    with pytest.raises(ProcessLookupError):
        _linux.pidfd_open(process.pid)
