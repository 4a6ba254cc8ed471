"""The hosts of namespaces.py are isolated, inject the faults that they document, and leak nothing."""

import contextlib
import os
import pathlib
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator

import pytest

from tests.hosts import namespaces
from tests.hosts.namespaces import Hosts, why_no_clocks, why_no_loss, why_not
from tests.processes import gone
from tests.relay import Relay
from tests.until import until

pytestmark = pytest.mark.slow

WAIT_S = 60.0  # only detects hangs
ROOT = pathlib.Path(__file__).resolve().parent.parent.parent

ECHO = """
import socket, sys, threading
def serve(connection):
    with connection:
        while chunk := connection.recv(65536):
            connection.sendall(chunk)
with socket.create_server(("0.0.0.0", 5555)) as listener:
    print("ready", flush=True)
    while True:
        threading.Thread(target=serve, args=listener.accept()[:1]).start()
"""


@pytest.fixture(autouse=True)
def _permitted() -> None:
    if reason := why_not():
        pytest.skip(reason)


@pytest.fixture
def hosts(_permitted: None) -> Iterator[Hosts]:
    with Hosts(3) as created:
        yield created
    assert leftovers(created.name) == []


def leftovers(name: str) -> list[str]:
    names = os.listdir("/run/netns") if os.path.isdir("/run/netns") else []
    return [entry for entry in names + os.listdir("/tmp") if entry.startswith(f"{name}-")]


def serve_echo(hosts: Hosts, i: int) -> subprocess.Popen[str]:
    process = hosts.popen(i, [sys.executable, "-c", ECHO], stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    assert process.stdout.readline() == "ready\n"
    return process


@contextlib.contextmanager
def call(hosts: Hosts, i: int, j: int) -> Iterator[socket.socket]:
    with hosts.inside(i):
        connection = socket.create_connection((hosts.address(j), 5555), timeout=WAIT_S)
    with connection:
        yield connection


def receive(connection: socket.socket, count: int) -> bytes:
    got = b""
    while len(got) < count and (chunk := connection.recv(count - len(got))):
        got += chunk
    return got


def echo(connection: socket.socket, data: bytes) -> bytes:
    connection.sendall(data)
    return receive(connection, len(data))


def arrived(hosts: Hosts, i: int, j: int, count: int = 10) -> int:
    """Send datagrams from host i to host j and count those that arrive."""
    with hosts.inside(j):
        receiver = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    with hosts.inside(i):
        sender = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    with sender, receiver:
        receiver.setsockopt(socket.SOL_SOCKET, 33, 16 << 20)  # SO_RCVBUFFORCE, so only the network drops packets
        receiver.bind((hosts.address(j), 0))
        for _ in range(count):
            with contextlib.suppress(OSError):  # a blackhole route
                sender.sendto(b"x", receiver.getsockname())
        receiver.settimeout(0.1)
        got = 0
        with contextlib.suppress(TimeoutError):
            while got < count and receiver.recv(1):
                got += 1
        return got


def reachable_pairs(hosts: Hosts) -> set[tuple[int, int]]:
    pairs = [(i, j) for i in range(hosts.count) for j in range(hosts.count) if i != j]
    return {(i, j) for i, j in pairs if arrived(hosts, i, j)}


ALL = {(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)}


def test_simulated_hosts_reach_each_other_but_not_the_real_machines_loopback(hosts: Hosts) -> None:
    serve_echo(hosts, 1)
    for i in range(3):
        with call(hosts, i, 1) as connection:
            assert echo(connection, b"ping") == b"ping"
    with socket.create_server(("127.0.0.1", 0)) as listener, hosts.inside(0), pytest.raises(ConnectionRefusedError):
        socket.create_connection(listener.getsockname(), timeout=1)
    assert reachable_pairs(hosts) == ALL


def test_a_process_gets_the_name_and_directories_of_its_simulated_host_and_keeps_its_pid(hosts: Hosts) -> None:
    script = (
        "import os, socket\nfrom zmesh._runtime.host import rundir\n"
        "print(os.getpid(), socket.gethostname(), rundir.base())"
    )
    here = socket.gethostname()
    for i in (0, 2):
        process = hosts.popen(i, [sys.executable, "-c", script], cwd=ROOT, stdout=subprocess.PIPE, text=True)
        out, _ = process.communicate(timeout=WAIT_S)
        assert out.split() == [str(process.pid), f"host-{i}", f"{hosts.runtime(i)}/zmesh"]
    assert socket.gethostname() == here


def test_files_written_on_one_host_are_invisible_to_others(hosts: Hosts) -> None:
    directories = ("/tmp", "/var/tmp", "/dev/shm", "~")
    for i in range(2):
        assert (
            hosts.run(
                i, ["sh", "-ec", "; ".join(f"echo {i} > {directory}/same" for directory in directories)]
            ).returncode
            == 0
        )
    for i in range(2):
        assert hosts.run(i, ["sh", "-ec", "cat ~/same /tmp/same /var/tmp/same /dev/shm/same"]).stdout == f"{i}\n" * 4
        assert hosts.run(i, ["ls", hosts.directory]).stdout.split() == [str(i), "config"]
    assert hosts.run(2, ["ls", "/tmp/same"]).returncode == 2


def test_a_process_on_a_simulated_host_keeps_the_cwd_and_has_an_open_file_limit_of_1024(hosts: Hosts) -> None:
    output = hosts.run(1, ["sh", "-c", "pwd; ulimit -n; echo $TMPDIR"]).stdout.split()
    assert output == [os.getcwd(), "1024", "/tmp"]
    assert hosts.run(1, ["pwd"], cwd="/usr").stdout == "/usr\n"


def test_filling_the_disk_of_one_host_does_not_affect_other_hosts() -> None:
    with Hosts(2, disk_bytes=1 << 20) as hosts:
        write = ["sh", "-c", "cp /bin/sh ~/new && cp /bin/sh /tmp/new"]
        hosts.fill_disk(0)
        assert "No space left" in hosts.run(0, write).stderr
        assert hosts.run(1, write).returncode == 0
        hosts.free_disk(0)
        assert hosts.run(0, write).returncode == 0


def test_each_simulated_host_has_its_own_monotonic_clock(hosts: Hosts) -> None:
    if reason := why_no_clocks():
        pytest.skip(reason)
    now = [float(hosts.run(i, [sys.executable, "-c", "import time; print(time.monotonic())"]).stdout) for i in range(3)]
    assert now[1] - now[0] > 50_000
    assert now[2] - now[1] > 50_000


def test_a_simulated_host_inherits_no_zmesh_env_vars_and_uses_the_given_config_directory(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ZMESH_NODE", "ours")
    with Hosts(1, config_home=tmp_path) as hosts:
        lines = hosts.run(0, ["env"], env={"ADDED": "1"}).stdout.splitlines()
    assert f"XDG_CONFIG_HOME={tmp_path}" in lines
    assert "ADDED=1" in lines
    assert not any(line.startswith("ZMESH_") for line in lines)
    assert tmp_path.exists()


def test_running_a_command_on_a_simulated_host_supports_standard_streams_and_a_timeout(hosts: Hosts) -> None:
    done = hosts.run(0, ["sh", "-c", "cat; echo oops >&2; exit 3"], input="in")
    assert (done.returncode, done.stdout, done.stderr) == (3, "in", "oops\n")
    begun = time.monotonic()
    with pytest.raises(subprocess.TimeoutExpired):  # the child of the shell holds the pipes
        hosts.run(0, ["sh", "-c", "sleep 120 & sleep 120"], timeout=0.2)
    assert time.monotonic() - begun < 60


def test_a_one_way_partition_blocks_only_one_direction(hosts: Hosts) -> None:
    hosts.partition([0], [1, 2], one_way=True)
    assert reachable_pairs(hosts) == ALL - {(0, 1), (0, 2)}
    hosts.heal()
    assert reachable_pairs(hosts) == ALL


@pytest.mark.parametrize("silent", [True, False])
def test_partitions_are_symmetric_and_accumulate_until_healed(hosts: Hosts, silent: bool) -> None:
    hosts.partition([0], [1], one_way=True)
    hosts.partition([0], [1], silent=silent)
    hosts.partition([0], [1], silent=silent)
    assert reachable_pairs(hosts) == ALL - {(0, 1), (1, 0)}
    hosts.partition([2], [0, 1, 2], silent=silent)
    assert reachable_pairs(hosts) == set()
    hosts.heal()
    hosts.heal()
    assert reachable_pairs(hosts) == ALL


def test_a_silent_partition_times_out_and_a_blackhole_route_fails_immediately(hosts: Hosts) -> None:
    for silent, error in ((True, TimeoutError), (False, OSError)):
        hosts.partition([0], [1], silent=silent)
        with hosts.inside(0), pytest.raises(error) as raised:
            socket.create_connection((hosts.address(1), 5555), timeout=0.3)
        assert silent or not isinstance(raised.value, TimeoutError)


@pytest.mark.parametrize("silent", [True, False])
def test_a_connection_survives_a_partition(hosts: Hosts, silent: bool) -> None:
    serve_echo(hosts, 1)
    with call(hosts, 0, 1) as connection:
        assert echo(connection, b"before") == b"before"
        hosts.partition([0], [1], silent=silent)
        connection.sendall(b"during")
        connection.settimeout(0.5)
        with pytest.raises(TimeoutError):
            connection.recv(1)
        hosts.heal()
        connection.settimeout(WAIT_S)
        assert receive(connection, 6) == b"during"


def test_an_unplugged_host_drops_traffic_silently_until_it_is_reconnected(hosts: Hosts) -> None:
    serve_echo(hosts, 1)
    with call(hosts, 0, 1) as connection:
        assert echo(connection, b"before") == b"before"
        hosts.partition([1], [2], one_way=True)
        hosts.link_down(1)
        assert reachable_pairs(hosts) == {(0, 2), (2, 0)}
        connection.sendall(b"during")
        hosts.link_up(1)
        assert receive(connection, 6) == b"during"
    assert until(lambda: reachable_pairs(hosts) == ALL - {(1, 2)})


@pytest.mark.parametrize("throttled", [0, 1])
def test_throttling_limits_both_directions_until_removed(hosts: Hosts, throttled: int) -> None:
    serve_echo(hosts, 1)
    data, rate = bytes(400_000), 500_000

    def seconds() -> float:
        with call(hosts, 0, 1) as connection:
            begun = time.monotonic()
            sender = threading.Thread(target=connection.sendall, args=(data,))
            sender.start()
            assert receive(connection, len(data)) == data
            sender.join()
            return time.monotonic() - begun

    hosts.throttle(throttled, rate)
    hosts.throttle(throttled, rate)
    assert seconds() * rate / len(data) > 0.7
    hosts.throttle(throttled, 1000)  # at this rate the transfer would take minutes
    hosts.throttle(throttled, None)
    hosts.throttle(throttled, None)
    seconds()


def test_the_initial_bandwidth_limit_applies_to_all_hosts() -> None:
    with Hosts(2, rate=100_000) as hosts:
        for i in range(2):
            assert "tbf" in hosts.run(i, ["tc", "qdisc", "show", "dev", "eth0"]).stdout


def test_packet_loss_applies_only_to_incoming_traffic() -> None:
    if reason := why_no_loss():
        pytest.skip(reason)
    with Hosts(2) as hosts:
        hosts.loss(0, 0.9)
        hosts.loss(0, 0.2)
        assert 720 <= arrived(hosts, 1, 0, 1000) <= 880
        assert arrived(hosts, 0, 1, 1000) == 1000
        hosts.loss(0, 1.0)
        assert arrived(hosts, 1, 0, 1000) == 0
        hosts.loss(0, 0)
        assert arrived(hosts, 1, 0, 1000) == 1000


def test_tcp_survives_packet_loss_and_uses_ethernet_sized_packets() -> None:
    if reason := why_no_loss():
        pytest.skip(reason)
    with Hosts(2) as hosts:
        serve_echo(hosts, 1)
        with call(hosts, 0, 1) as connection:
            hosts.loss(1, 0.05)

            def packets() -> int:
                with hosts.inside(1):
                    rows = pathlib.Path("/proc/thread-self/net/dev").read_text().splitlines()
                return next(int(row.split()[2]) for row in rows if "eth0:" in row)

            before = packets()
            data = os.urandom(200_000)
            assert echo(connection, data) == data
            assert packets() - before > len(data) / 1500


def test_a_tcp_relay_can_run_inside_a_simulated_host(hosts: Hosts) -> None:
    serve_echo(hosts, 1)
    with hosts.inside(0):
        relay = Relay(hosts.address(1), 5555)
    with relay, hosts.inside(0), socket.create_connection((relay.host, relay.port), timeout=WAIT_S) as connection:
        assert echo(connection, b"ping") == b"ping"


def test_simulated_hosts_are_cleaned_up_even_if_the_with_block_raises() -> None:
    fds, names = len(os.listdir("/proc/self/fd")), []
    daemon = "import os, time; os.fork() or os.setsid() or os.fork() or time.sleep(600); os._exit(0)"

    def body() -> None:
        with Hosts(2) as hosts:
            names.append(hosts.name)
            names.append(hosts.directory)
            serve_echo(hosts, 0)
            stubborn = "trap '' TERM INT HUP; echo ready; while :; do sleep 1; done"
            hosts.popen(1, ["sh", "-c", stubborn], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            hosts.run(1, [sys.executable, "-c", daemon], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
            hosts.partition([0], [1])
            hosts.link_down(0)
            if not why_no_loss():
                hosts.loss(0, 0.5)
            assert until(lambda: len(hosts.pids()) >= 3)
            pids.extend(hosts.pids())
            raise ZeroDivisionError

    pids: list[int] = []
    why_no_loss()
    with pytest.raises(ZeroDivisionError):
        body()
    assert leftovers(names[0]) == []
    assert not os.path.exists(names[1])
    assert len(os.listdir("/proc/self/fd")) == fds
    assert until(lambda: all(gone(pid) for pid in pids))


def test_simulated_hosts_are_cleaned_up_if_they_fail_to_start(monkeypatch: pytest.MonkeyPatch) -> None:
    before = set(leftovers(f"zmt-{os.getpid()}"))

    def fail(*_: object) -> None:
        raise RuntimeError("no tbf")

    monkeypatch.setattr(Hosts, "throttle", fail)
    with pytest.raises(RuntimeError, match="no tbf"):
        Hosts(2, rate=1e6)
    assert set(leftovers(f"zmt-{os.getpid()}")) == before


def test_cleanup_removes_the_namespaces_and_processes_of_a_killed_test() -> None:
    script = """
import sys, time
from tests.hosts.namespaces import Hosts
hosts = Hosts(2)
program = hosts.popen(1, ["sleep", "600"])
print(hosts.name, program.pid, flush=True)
time.sleep(600)
"""
    with subprocess.Popen([sys.executable, "-c", script], cwd=ROOT, stdout=subprocess.PIPE, text=True) as test:
        assert test.stdout is not None
        name, pid = test.stdout.readline().split()
        namespaces.sweep()
        assert len(leftovers(name)) == 4  # a running test is not swept
        test.send_signal(signal.SIGKILL)
    assert leftovers(name)
    namespaces.sweep()
    assert leftovers(name) == []
    assert until(lambda: gone(pid))


def test_two_sets_of_hosts_are_isolated() -> None:
    with Hosts(2) as first, Hosts(2) as other:
        assert first.address(0) != other.address(0)
        with other.inside(0):
            sender = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        with sender, pytest.raises(OSError, match="unreachable"):
            sender.sendto(b"x", (first.address(0), 5555))
        assert reachable_pairs(first) == reachable_pairs(other) == {(0, 1), (1, 0)}
