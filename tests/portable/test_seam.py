"""Operating-system specifics stay in zmesh/_system, which falls back by itself and refuses Windows clearly."""

import ast
import asyncio
import errno
import inspect
import mmap
import os
import re
import signal
import socket
import subprocess
import sys
from types import SimpleNamespace

import pytest

from tests.portable.support import is_readable
from tests.suites import ROOT
from tests.until import HANGS_S
from zmesh import _system
from zmesh._runtime.monitoring.recorder import RECORDER_BYTES, Recorders
from zmesh._system import linux, posix

# Attributes and imported names that Linux or macOS lacks, or that mean something else there.
SPECIFIC_NAME = re.compile(
    r"memfd_create|MFD_.*|pidfd_.*|eventfd.*|EFD_.*|epoll|EPOLL.*|EpollSelector|kqueue|kevent|KQ_.*|KqueueSelector|"
    r"pipe2|O_TMPFILE|O_PATH|O_DIRECT|O_NOATIME|posix_fa.*|fallocate|sendfile|splice|copy_file_range|fdatasync|waitid|"
    r"sched_[gs]et.*|prctl|prlimit|syscall|madvise|MADV_.*|MAP_POPULATE|MAP_NORESERVE|F_.*SEAL.*|F_[GS]ETPIPE_SZ|"
    r"SIGRT.*|sigtimedwait|sigwaitinfo|SOCK_(SEQPACKET|NONBLOCK|CLOEXEC)|SO_PEERCRED|MSG_CMSG_CLOEXEC|TCP_INFO|"
    r"POLLRDHUP|FIONREAD|RUSAGE_THREAD|CLOCK_BOOTTIME|[gs]etxattr|psutil"
)
SPECIFIC_PATH = re.compile(r"/(proc|sys)(/|$)")


def specifics(source):
    tree = ast.parse(source)
    docstrings = {node.value for node in ast.walk(tree) if isinstance(node, ast.Expr)}
    for node in ast.walk(tree):
        name = node.attr if isinstance(node, ast.Attribute) else node.name if isinstance(node, ast.alias) else ""
        if SPECIFIC_NAME.fullmatch(name):
            yield name
        elif isinstance(node, ast.Constant) and node not in docstrings and SPECIFIC_PATH.search(str(node.value)):
            yield node.value
        elif isinstance(node, ast.ImportFrom) and node.module in ("zmesh._system.linux", "zmesh._system.posix"):
            yield node.module


def test_no_other_package_reads_proc_or_names_a_call_of_one_system():
    assert len([*specifics('from os import pipe2; select.epoll(); open(f"/proc/{pid}")')]) == 3
    paths = [path for top in ("zmesh", "cli") for path in (ROOT / top).rglob("*.py") if path.parent.name != "_system"]
    assert [f"{path}: {name}" for path in paths for name in specifics(path.read_text())] == []


def test_both_implementations_have_the_same_names_and_parameters():
    def interface(module):
        body = ast.parse(inspect.getsource(module)).body
        names = [node.name for node in body if isinstance(node, ast.FunctionDef)]
        names += [ast.unparse(target) for node in body if isinstance(node, ast.Assign) for target in node.targets]
        return {name for name in names if name.isidentifier() and not name.startswith("_")}

    assert interface(linux) == interface(posix)
    for name in interface(linux):
        ours, theirs = getattr(linux, name), getattr(posix, name)
        if inspect.isfunction(ours):
            assert [*inspect.signature(ours).parameters] == [*inspect.signature(theirs).parameters], name


def test_linux_imports_neither_psutil_nor_the_posix_implementation():
    script = "import sys, zmesh._runtime.node.main, zmesh._runtime.worker.main; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", script], text=True, timeout=HANGS_S).split()
    system_modules = {name for name in loaded if name.startswith(("psutil", "zmesh._system."))}
    assert system_modules == {"zmesh._system.linux", "zmesh._system.cgroups", "zmesh._system.queries"}


@pytest.mark.parametrize("number", [errno.ENOSYS, errno.EPERM])
@pytest.mark.parametrize("is_child", [True, False])
def test_processes_are_watched_without_pidfds(number, is_child, monkeypatch):
    def refuse(pid):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(os, "pidfd_open", refuse, raising=False)
    monkeypatch.setattr(linux, "_polled", {})
    command = "echo $$; exec sleep 600" if is_child else "sleep 600 & echo $!; wait"
    with subprocess.Popen(["sh", "-c", command], stdout=subprocess.PIPE) as shell:
        handle = _system.watch_process(int(shell.stdout.readline()))
        assert not is_readable(handle)
        _system.signal_process(handle, signal.SIGKILL)
        assert is_readable(handle, HANGS_S)
        with pytest.raises(ProcessLookupError):
            _system.signal_process(handle, signal.SIGKILL)
        os.close(handle)
    assert shell.returncode == (-signal.SIGKILL if is_child else 0)
    with pytest.raises(ProcessLookupError):
        _system.watch_process(shell.pid)


def test_a_recorder_is_cleared_without_madv_remove(monkeypatch):
    monkeypatch.setattr(linux, "mmap", SimpleNamespace(**vars(mmap) | {"MADV_REMOVE": -1}))
    recorders = Recorders()
    recorders.begin(0)
    os.pwrite(recorders.fileno(), b"x" * RECORDER_BYTES, 0)
    recorders.begin(0)
    assert os.pread(recorders.fileno(), RECORDER_BYTES, 0) == bytes(RECORDER_BYTES)


@pytest.mark.parametrize("head", [b"GET", bytes(100_000)], ids=["short", "long"])
def test_a_sent_connection_stays_open_until_it_is_received_where_the_kernel_needs_that(head, tmp_path, monkeypatch):
    pytest.importorskip("uvicorn", reason="in the extra `serve`")
    from zmesh.serve._server import failover

    async def transfer(inbox, client, connection):
        client.setblocking(False)
        failover.send_connection(inbox.getsockname(), connection.fileno(), head)
        connection.close()
        message, (received, receipt) = failover.receive(inbox)
        assert message == failover.CONNECTION + head
        os.close(received)
        assert not is_readable(client)
        os.close(receipt)
        assert await asyncio.wait_for(asyncio.get_running_loop().sock_recv(client, 1), HANGS_S) == b""

    monkeypatch.setattr(_system, "CAN_CLOSE_SENT_SOCKETS", False)
    client, connection = socket.socketpair()
    with _system.datagram_socket() as inbox, client, connection:
        monkeypatch.chdir(tmp_path)  # for a short path
        inbox.bind("inbox")
        asyncio.run(transfer(inbox, client, connection))


@pytest.mark.parametrize(
    "use",
    ["zmesh.init()", "zmesh.remote(abs)", "import zmesh.data", "from zmesh.util.queue import Queue", "zmesh_cli.run()"],
)
def test_windows_users_are_pointed_to_wsl(use):
    script = f"""
import os, sys
sys.platform = "win32"
sys.modules.update(dict.fromkeys(["fcntl", "grp", "pty", "pwd", "resource", "termios", "tty"]))
del os.fork, os.register_at_fork, os.getuid, os.uname, os.sysconf, os.environb
import zmesh, zmesh_cli
print(1)
{use}
"""
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=HANGS_S)
    assert (result.returncode, result.stdout) == (1, "1\n")
    assert "Use WSL 2" in result.stderr.splitlines()[-1]
    assert result.stderr.count("Traceback") == (use != "zmesh_cli.run()")
