"""The contract of zmesh._system for either implementation, and the message framing of the POSIX one."""

import array
import os
import select
import signal
import socket
import subprocess
import sys
import threading
import time

import pytest

from tests.portable.support import IS_GVISOR, is_readable
from tests.until import HANGS_S, until
from zmesh import _system
from zmesh._system.framed_socket import FramedSocket


def test_a_process_is_described_watched_and_signalled():
    command = [sys.executable, "-c", "print(flush=True); input()"]
    before = time.monotonic()
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env={"A": "b=c"}) as child:
        child.stdout.readline()
        handle = _system.watch_process(child.pid)
        assert _system.parent_of(child.pid) == os.getpid()
        assert _system.initial_environment(child.pid)[b"A"] == b"b=c"
        assert _system.command_of(child.pid, 1024).endswith("input()")
        assert _system.start_ticks(child.pid) == _system.start_ticks(child.pid) != 0
        if not IS_GVISOR:
            assert before - 2 < _system.started_at(child.pid) < time.monotonic() + 2
        assert not is_readable(handle)
        _system.signal_process(handle, signal.SIGKILL)
        assert is_readable(handle, HANGS_S)
        late = _system.watch_process(child.pid)  # of a zombie
        assert is_readable(late, HANGS_S)
    assert is_readable(handle)
    assert _system.start_ticks(child.pid) == 0
    with pytest.raises(ProcessLookupError):
        _system.signal_process(handle, signal.SIGKILL)
    with pytest.raises(ProcessLookupError):
        _system.watch_process(child.pid)
    os.close(handle)
    os.close(late)


def test_the_loaded_libraries_include_an_extension_module():
    from numpy.random import mtrand

    assert os.path.realpath(mtrand.__file__) in map(os.path.realpath, _system.loaded_libraries())


def test_wakeups_never_block_and_are_cleared_together():
    fd, poller = _system.open_wakeup(), _system.new_poller()
    poller.register(fd, select.POLLIN)
    for _ in range(70_000):  # more than a pipe holds
        _system.send_wakeup(fd, 1)
    assert poller.poll(0) == [(fd, select.POLLIN)]
    _system.clear_wakeup(fd)
    assert poller.poll(0) == []
    poller.close()
    _system.close_wakeup(fd)


def test_both_ends_of_a_pipe_count_its_bytes():
    ends = _, writer = _system.nonblocking_pipe()
    os.write(writer, b"abc")
    assert [_system.unread_bytes(end) for end in ends] == [3, 3]
    for end in ends:
        os.close(end)


def test_a_port_is_claimed_once():
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        port = reserved.getsockname()[1]
        with _system.claim_port(port):
            assert _system.claim_port(port) is None
        _system.claim_port(port).close()


def test_the_host_is_described(tmp_path):
    available, total = _system.host_memory()
    assert 0 < available <= total
    assert _system.anonymous_bytes(os.getpid()) > 1 << 20
    assert _system.interface_of("127.0.0.1") in ("lo", "lo0")
    assert _system.file_system_type(str(tmp_path))
    first, second = _system.message_socket_pair()
    with first, second:
        assert _system.peer_uid(first) == os.geteuid()


@pytest.fixture
def pair():
    first, second = (FramedSocket(end.detach()) for end in socket.socketpair())
    with first, second:
        yield first, second


def test_descriptors_stay_with_their_message(pair):
    sender, receiver = pair
    sender.send(b"first")
    socket.send_fds(sender, [b"second"], [1])
    socket.send_fds(sender, [b"third"], [])
    sender.close()
    received = [socket.recv_fds(receiver, 100, 2)[:2] for _ in range(4)]
    assert [(data, len(fds)) for data, fds in received] == [(b"first", 0), (b"second", 1), (b"third", 0), (b"", 0)]
    (descriptor,) = [fd for _, fds in received for fd in fds]
    assert not os.get_inheritable(descriptor)
    os.close(descriptor)


def test_a_message_that_arrives_in_pieces_never_blocks_the_receiver(pair):
    sender, receiver = pair
    receiver.setblocking(False)
    for byte in array.array("I", [3]).tobytes() + b"abc":
        with pytest.raises(BlockingIOError):
            receiver.recv(100)
        os.write(sender.fileno(), bytes([byte]))
    assert receiver.recv(100) == b"abc"


def test_large_messages_of_several_threads_arrive_whole(pair):
    sender, receiver = pair
    sender.settimeout(HANGS_S)
    messages = [bytes([number]) * 1_000_000 for number in range(4)]
    threads = [threading.Thread(target=sender.send, args=(message,)) for message in messages]
    for thread in threads:
        thread.start()
    assert sorted(receiver.recv(1 << 20) for _ in messages) == messages
    until(lambda: not any(thread.is_alive() for thread in threads))


def test_a_message_that_is_too_long_is_an_error(pair):
    sender, receiver = pair
    sender.send(bytes(101))
    with pytest.raises(ConnectionResetError, match="too long"):
        receiver.recv(100)
