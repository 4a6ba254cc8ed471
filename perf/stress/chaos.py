"""Injects random faults into four hosts, and checks for wrong results and leaks.

    python -m perf.stress.chaos --minutes 10 --seed 1
    python -m perf.stress.chaos --minutes 2 --faults loss,cut      # only these; --help names all

Each host (tests/hosts/namespaces.py) runs a node and perf/workloads/soak_program.py, and one runs `zmesh map`. A fifth
machine runs a remote client, which sleeps and goes offline. Hosts, the network and disks fail at random, several at a
time.

The guarantees of docs/operations/fault-tolerance.md must hold:
a node exits only if it is killed, a program fails only if its node dies, results are correct, and nothing is left on
any host. The seed determines the sequence of faults, but not the work that they interrupt.
"""

import argparse
import contextlib
import itertools
import json
import os
import pathlib
import random
import resource
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from typing import Any

from tests.hosts.cluster import ZMESH, Cluster
from tests.hosts.namespaces import why_no_loss, why_not
from tests.processes import gone

FAULTS = (
    *("loss", "cut", "long_cut", "stop", "long_stop", "kill_node", "kill_worker", "kill_program"),
    *("full_disk", "few_files", "suspend_program", "suspend_worker", "failing_host", "slow_host", "low_memory"),
    *("cut_pair", "cut_direction", "cut_port", "drain", "client_sleeps", "client_offline"),
)
HARMLESS = (
    "loss",
    "cut",
    "stop",
    "kill_program",
    "suspend_program",
    "suspend_worker",
    "slow_host",
    "client_sleeps",
    "client_offline",
)  # they cost nobody a task
HARM_S = 40.0  # after any other a job may still fail for so long
HOSTS = 4
DISK_BYTES = 256 << 20
PROGRAM_S = (5.0, 25.0)  # how long a program works
PAUSE_S = (0.5, 4.0)  # between two faults
REPEAT_S = 1.0  # between the strikes of a fault that repeats
LATE_S = 200.0  # a program that has not ended by then hangs
QUIET_S = 90.0  # until nothing is left
SEQ = 5000  # what a job counts to: over 1 MiB of text, in few lines, because no fault ends while they are checked
JOB = f"sleep 0.1; seq -f %0250g {{}} {SEQ}"
INPUTS = [str(number) for number in range(12)]
FILES_LEFT = 48  # descriptors that a node may still open when they are low: less than its reserve
TOLD = ("node", "members", "names", "detached", "workers", "demands", "tables")  # of each node after a failure
KILL_ALL_NAMED = """
import zmesh
from perf.stress import soak
from perf.workloads import soak_program
zmesh.init("default", namespace=soak.NAMESPACE)
soak_program.kill_all_named()
soak_program.kill_idle_supervisors()
"""

CLIENT = """
import sys, time, zmesh
zmesh.init(sys.argv[1])
square = zmesh.remote(max_retries=-1)(lambda x: time.sleep(0.2) or x * x)
for _ in range(10):
    assert zmesh.get([square.remote(x) for x in range(8)]) == [x * x for x in range(8)]
    print(file=sys.stderr, flush=True)
print("{}")
"""

_serial = itertools.count()


class Run:
    """A program on a host. Its output goes to files, so that it never waits for us."""

    def __init__(self, cluster: Cluster, host: "Host", argv: list[str], seconds: float) -> None:
        self.host = host
        self.deaths_before, self.stops_before = host.deaths, host.stops
        self.must_end = time.monotonic() + seconds + LATE_S
        self.late = False
        self.was_offline = False  # only once, because two absences in a row could exceed its limit
        self._files = [pathlib.Path(cluster.hosts.directory, f"{next(_serial)}.{what}") for what in ("out", "err")]
        with self._files[0].open("w") as out, self._files[1].open("w") as err:
            self.process = cluster.hosts.popen(
                host.number, argv, env={"PYTHONFAULTHANDLER": "1"}, stdout=out, stderr=err
            )

    def has_begun(self) -> bool:
        """Whether it has written to its standard error."""
        return self._files[1].stat().st_size > 0

    def ended(self) -> bool:
        """Whether it has ended; one that is late is killed."""
        if time.monotonic() > self.must_end and self.process.poll() is None:
            self.late = True
            self.process.send_signal(signal.SIGABRT)  # it prints its stacks
            self.process.send_signal(signal.SIGCONT)
            self.process.wait()
        return self.process.poll() is not None

    def said(self) -> tuple[str, str]:
        """Return all it wrote, once it has ended."""
        out, err = (file.read_text() for file in self._files)
        for file in self._files:
            file.unlink()
        return out, err

    def excused(self, err: str) -> bool:
        """Whether it failed because its node died, or had too little as it began, and not because of a fault of zmesh.

        It must end then, too.
        """
        if self.late:
            return False
        died, stopped = self.host.deaths > self.deaths_before, self.host.stops > self.stops_before
        refused = "StoreFullError" in err and "open files" in err  # its node could take no array as it began
        return (died or refused or (stopped and "did not respond within" in err)) and "please report" not in err


class Host:
    """What runs on one host, and what is wrong with it."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.node = 0  # pid; 0 while it is down
        self.deaths = 0  # of its node
        self.stops = 0  # of its node, long ones
        self.broken = False  # a fault of the host itself is under way: no other of that kind
        self.program: Run | None = None


class Chaos:
    """One run; `failed` says what did not hold."""

    def __init__(self, cluster: Cluster, seed: int, faults: list[str]) -> None:
        self.cluster, self.net = cluster, cluster.hosts
        self.rng = random.Random(seed)
        self.begun = time.monotonic()
        self.hosts = [Host(i) for i in range(cluster.count)]
        self.laptop = Host(cluster.count)
        self.faults: dict[str, Callable[[], None]] = {name: getattr(self, name) for name in faults}
        self.done: Counter[str] = Counter()
        self.made: Counter[str] = Counter()
        self.failed: list[str] = []
        self.later: list[tuple[float, Callable[[], None]]] = []  # what ends the faults under way
        self.cuts: set[int] = set()
        self.map: Run | None = None
        self.harmed = 0.0  # until when jobs of `zmesh map` may fail, which are never run twice

    def run(self, seconds: float) -> dict[str, Any]:
        """Do it; returns {"faults", "done", "failed"}."""
        for host in self.hosts:
            host.node = self.cluster.pid(host.number)
        following = self.begun
        while (now := time.monotonic()) < self.begun + seconds and not self.failed:
            self._look(start=True)
            if now >= following:
                self.rng.choice(list(self.faults.values()))()
                following = time.monotonic() + self.rng.uniform(*PAUSE_S)
            time.sleep(0.05)
        while self.later:  # all faults end
            self.later.pop(0)[1]()
            time.sleep(0.05)
        while self.map is not None or any(host.program is not None for host in (*self.hosts, self.laptop)):
            self._look(start=False)
            time.sleep(0.05)
        if not self.failed:
            self._nothing_is_left()
        return {"faults": dict(self.made), "done": dict(self.done), "failed": self.failed}

    def say(self, text: str) -> None:
        """Tell what happens, with the time."""
        print(f"{time.monotonic() - self.begun:7.1f} s  {text}", file=sys.stderr, flush=True)

    def fail(self, text: str) -> None:
        """Note what should not be; the run ends."""
        self.say(f"FAILED: {text}")
        self.failed.append(text)

    # Faults: each begins one, and says when it is over.

    def loss(self) -> None:
        """Lose packets that come in at a host."""
        host, seconds = self.rng.choice(self.hosts).number, self.rng.uniform(3, 15)
        self._begin("loss", host, seconds)
        self.net.loss(host, self.rng.uniform(0.01, 0.15))
        self._later(seconds, lambda: self.net.loss(host, 0))

    def cut(self) -> None:
        """Cut a host off for less than it takes to be declared dead."""
        host = self.rng.randrange(len(self.hosts))
        if host not in self.cuts:
            self._cut("cut", host, 0)
            time.sleep(self.rng.uniform(0.5, 4))  # here, as it must be over in time
            self._heal(host)

    def long_cut(self) -> None:
        """Cut a host off for so long that each side takes the other for dead."""
        host = self.rng.randrange(len(self.hosts))
        if host not in self.cuts:
            seconds = self.rng.uniform(16, 30)
            self._cut("long_cut", host, seconds)
            self._later(seconds, lambda: self._heal(host))

    def stop(self) -> None:
        """Stop a node for less than it takes to be declared dead."""
        if host := self._sound():
            self._begin("stop", host.number)
            os.kill(host.node, signal.SIGSTOP)
            time.sleep(self.rng.uniform(0.3, 3.5))  # here, as it must be over in time
            self._go_on(host)

    def long_stop(self) -> None:
        """Stop a node for so long that it is taken for dead."""
        if host := self._sound():
            seconds = self.rng.uniform(16, 30)
            self._begin("long_stop", host.number, seconds)
            host.stops += 1
            os.kill(host.node, signal.SIGSTOP)
            self._later(seconds, lambda: self._go_on(host))

    def kill_node(self) -> None:
        """Kill a node; another is started in its place."""
        if host := self._sound():
            self._begin("kill_node", host.number)
            self._check_log(host)
            os.kill(host.node, signal.SIGKILL)
            host.deaths += 1
            host.node = 0
            self._later(self.rng.uniform(0, 10), lambda: self._restart(host))

    def kill_worker(self) -> None:
        """Kill a worker, which may be an actor."""
        if host := self._sound():
            self._begin("kill_worker", host.number)
            _signal(self._workers(host)[:1], signal.SIGKILL)
            host.broken = False

    def kill_program(self) -> None:
        """Kill a program; another is started in its place."""
        host = self.rng.choice(self.hosts)
        if host.program is not None:
            self._begin("kill_program", host.number)
            host.program.process.kill()
            host.program.process.wait()
            host.program = None

    def full_disk(self) -> None:
        """Leave no room on the disk of a host."""
        if host := self._sound():
            seconds = self.rng.uniform(2, 15)
            self._begin("full_disk", host.number, seconds)
            self.net.fill_disk(host.number)
            self._later(seconds, lambda: self._free_disk(host))

    def few_files(self) -> None:
        """Let a node open only a few more files."""
        if host := self._sound():
            seconds = self.rng.uniform(2, 15)
            self._begin("few_files", host.number, seconds)
            limits = resource.prlimit(host.node, resource.RLIMIT_NOFILE)
            most = max(int(name) for name in os.listdir(f"/proc/{host.node}/fd")) + 1 + FILES_LEFT
            resource.prlimit(host.node, resource.RLIMIT_NOFILE, (min(most, limits[0]), limits[1]))
            self._later(seconds, lambda: self._free_files(host, limits))

    def suspend_program(self) -> None:
        """Suspend a program, as Ctrl-Z does."""
        host, seconds = self.rng.choice(self.hosts), self.rng.uniform(3, 15)
        if host.program is not None:
            self._begin("suspend_program", host.number, seconds)
            host.stops += 1  # it may be waiting for its node to respond
            self._suspend([host.program.process.pid], seconds)

    def suspend_worker(self) -> None:
        """Suspend a worker, which may be an actor."""
        if host := self._sound():
            seconds = self.rng.uniform(3, 15)
            self._begin("suspend_worker", host.number, seconds)
            self._suspend(self._workers(host)[:1], seconds)
            host.broken = False

    def failing_host(self) -> None:
        """Kill the workers of a host again and again."""
        self._repeat("failing_host", lambda host: _signal(self._workers(host), signal.SIGKILL))

    def slow_host(self) -> None:
        """Let the workers of a host run only for short moments."""
        self._repeat("slow_host", lambda host: self._suspend(self._workers(host), 0.9 * REPEAT_S))

    def low_memory(self) -> None:
        """Show a node a /proc/meminfo in which 85 % are in use."""
        if host := self._sound():
            seconds, file = self.rng.uniform(3, 15), pathlib.Path(self.net.config_home, "meminfo")
            self._begin("low_memory", host.number, seconds)
            file.write_text("MemTotal: 10000000 kB\nMemAvailable: 1500000 kB\n")
            self.net.run(host.number, ["mount", "--bind", str(file), "/proc/meminfo"]).check_returncode()
            self._later(seconds, lambda: self._undo(host, "umount", "--lazy", "/proc/meminfo"))

    def cut_pair(self) -> None:
        """Separate two hosts, which the others still reach."""
        self._firewall("cut_pair", "")

    def cut_direction(self) -> None:
        """Keep one host from connecting to another, but not the reverse."""
        self._firewall("cut_direction", "tcp dport 27700-27702")

    def cut_port(self) -> None:
        """Keep one host from connecting to one port of another."""
        self._firewall("cut_port", f"tcp dport {27700 + self.rng.randrange(3)}")

    def drain(self) -> None:
        """Stop a node as `zmesh down` does; another is started in its place."""
        if host := self._sound():
            self._begin("drain", host.number)
            self._check_log(host)
            os.kill(host.node, signal.SIGTERM)
            host.deaths += 1
            pid, host.node = host.node, 0
            self._restart_after(pid, host)

    def client_sleeps(self) -> None:
        """Close the lid of the remote client."""
        self._leave("client_sleeps", self.net.pids(self.laptop.number))

    def client_offline(self) -> None:
        """Unplug the remote client."""
        self._leave("client_offline", [])

    def _leave(self, name: str, sleepers: list[int]) -> None:
        def come_back() -> None:
            self.net.link_up(laptop.number)
            laptop.broken = False

        laptop, seconds = self.laptop, self.rng.uniform(5, 70)
        if laptop.program is not None and not laptop.program.was_offline and laptop.program.has_begun():
            self._begin(name, laptop.number, seconds)
            laptop.broken = laptop.program.was_offline = True
            laptop.program.must_end += seconds
            self._suspend(sleepers, seconds)
            self.net.link_down(laptop.number)
            self._later(seconds, come_back)

    def _look_at_client(self, *, start: bool) -> None:
        laptop = self.laptop
        if laptop.program is not None and laptop.program.ended():
            run, laptop.program = laptop.program, None
            self._take(run)
        elif laptop.program is None and start and not laptop.broken:
            addresses = ",".join(self.net.address(host.number) for host in self.hosts if not host.broken)
            # One that ends while it is offline is released at this limit, which is within QUIET_S.
            argv = ["env", "-C", "/tmp", "ZMESH_OFFLINE_LIMIT=80", sys.executable, "-c", CLIENT, addresses]
            laptop.program = Run(self.cluster, laptop, argv, 0)

    def _restart_after(self, pid: int, host: Host) -> None:
        if gone(pid):
            self._restart(host)
        else:
            self._later(1.0, lambda: self._restart_after(pid, host))

    def _firewall(self, name: str, ports: str) -> None:
        if host := self._sound():
            other, seconds = self.rng.choice([one for one in self.hosts if one is not host]), self.rng.uniform(10, 30)
            self._begin(name, host.number, seconds)
            chain = "add table ip chaos; add chain ip chaos input { type filter hook input priority 0; }"
            rule = f"add rule ip chaos input ip saddr {self.net.address(other.number)} {ports} drop"
            self.net.run(host.number, ["nft", f"{chain}; {rule}"]).check_returncode()
            self._later(seconds, lambda: self._undo(host, "nft", "delete table ip chaos"))

    def _undo(self, host: Host, *command: str) -> None:
        self.net.run(host.number, command).check_returncode()
        host.broken = False

    def _repeat(self, name: str, strike: Callable[[Host], None]) -> None:
        def again(host: Host, times: int) -> None:
            host.broken = times > 0
            if times:
                strike(host)
                self._later(REPEAT_S, lambda: again(host, times - 1))

        if host := self._sound():
            times = self.rng.randint(3, 10)
            self._begin(name, host.number, times * REPEAT_S)
            again(host, times)

    def _workers(self, host: Host) -> list[int]:
        return [worker["pid"] for worker in self.cluster.status(host.number)["workers"] if worker["pid"]]

    def _suspend(self, pids: list[int], seconds: float) -> None:
        _signal(pids, signal.SIGSTOP)
        self._later(seconds, lambda: _signal(pids, signal.SIGCONT))

    def _begin(self, name: str, host: int, seconds: float = 0.0) -> None:
        self.made[name] += 1
        self.say(f"{name}, host {host}" + (f", for {seconds:.1f} s" if seconds else ""))
        if name not in HARMLESS:
            self.harmed = max(self.harmed, time.monotonic() + seconds + HARM_S)

    def _later(self, seconds: float, end: Callable[[], None]) -> None:
        self.later.append((time.monotonic() + seconds, end))
        self.later.sort(key=lambda one: one[0])

    def _sound(self) -> Host | None:
        """Return a host that has no fault of its own, and mark it; None: as many have one as may."""
        sound = [host for host in self.hosts if not host.broken]
        if len(sound) <= len(self.hosts) // 2:
            return None
        host = self.rng.choice(sound)
        host.broken = True
        return host

    def _cut(self, name: str, host: int, seconds: float) -> None:
        self._begin(name, host, seconds)
        self.cuts.add(host)
        self.net.partition([host], [other.number for other in self.hosts])

    def _heal(self, host: int) -> None:
        self.cuts.remove(host)
        self.net.heal()
        for other in self.cuts:
            self.net.partition([other], [one.number for one in self.hosts])

    def _go_on(self, host: Host) -> None:
        os.kill(host.node, signal.SIGCONT)
        host.broken = False

    def _restart(self, host: Host) -> None:
        if host.number in self.cuts:  # it could not join
            self._later(1.0, lambda: self._restart(host))
            return
        others = [other.number for other in self.hosts if not other.broken and other.number not in self.cuts]
        seeds = [word for other in others for word in ("--join", self.net.address(other))]
        self.cluster.up(host.number, None, *seeds)
        host.node = self.cluster.pid(host.number)
        host.broken = False
        self.say(f"host {host.number} is back")

    def _free_disk(self, host: Host) -> None:
        self.net.free_disk(host.number)
        host.broken = False

    def _free_files(self, host: Host, limits: tuple[int, int]) -> None:
        with contextlib.suppress(ProcessLookupError):
            resource.prlimit(host.node, resource.RLIMIT_NOFILE, limits)
        host.broken = False

    # What runs meanwhile, and whether it holds.

    def _look(self, *, start: bool) -> None:
        """End faults that are over, take what has ended, start what runs next, look whether all nodes live."""
        while self.later and self.later[0][0] <= time.monotonic():
            self.later.pop(0)[1]()
        for host in self.hosts:
            if host.node and gone(host.node):
                self.fail(f"the node of host {host.number} is gone: {self._log(host)[-3000:]}")
                host.deaths += 1
                host.node = 0
            if host.program is not None and host.program.ended():
                run, host.program = host.program, None
                self._take(run)
            elif host.program is None and start and not host.broken:
                host.program = self._start(host)
        self._look_at_client(start=start)
        if self.map is not None and self.map.ended():
            run, self.map = self.map, None
            self._take_map(run)
        elif self.map is None and start and (sound := [host for host in self.hosts if not host.broken]):
            self.map = Run(self.cluster, self.rng.choice(sound), [ZMESH, "map", "--tag", JOB, ":::", *INPUTS], 0)

    def _start(self, host: Host) -> Run:
        seconds = self.rng.uniform(*PROGRAM_S)
        argv = [sys.executable, "-m", "perf.stress.soak", "--beside-of", "default", "--nodes", str(len(self.hosts))]
        argv += ["--seed", str(self.rng.randrange(1 << 30)), "--seconds", str(seconds)]
        return Run(self.cluster, host, argv, seconds)

    def _take(self, run: Run) -> None:
        """Count what a program did that ended well; only the death of its node excuses another end."""
        out, err = run.said()
        why = f": {err.strip().splitlines()[-1][:200]}" if run.process.returncode and err.strip() else ""
        self.say(f"a program on host {run.host.number} ended with {run.process.returncode}{why}")
        if run.process.returncode == 0:
            self.done += Counter(json.loads(out.splitlines()[-1]))
            self.done["programs"] += 1
        elif not run.excused(err):
            self.fail(f"a program on host {run.host.number} ended with {run.process.returncode}: {err[-6000:]}")
            if len(self.failed) == 1:
                self._tell_nodes()

    def _tell_nodes(self) -> None:
        """Say what each node knows: why somebody waited is mostly seen from what two of them do not agree on."""
        for host in self.hosts:
            if host.node and not host.broken:
                with contextlib.suppress(AssertionError, subprocess.TimeoutExpired):
                    told = self.cluster.status(host.number)
                    told = {key: told[key] for key in TOLD if told.get(key)}
                    self.say(f"host {host.number}: {json.dumps(told)}\n{self._log(host)[-1000:]}")

    def _take_map(self, run: Run) -> None:
        """A job's output came back whole, or the job failed and was counted."""
        out, err = run.said()
        found: dict[str, list[str]] = {}
        for line in out.splitlines():
            argument, _, text = line.partition("\t")
            found.setdefault(argument, []).append(text)
        whole = sum(
            found.get(argument) == [f"{number:0250}" for number in range(int(argument), SEQ + 1)] for argument in INPUTS
        )
        self.done["jobs of map"] += whole
        self.done["failed jobs of map"] += len(INPUTS) - whole
        if run.excused(err):
            return
        if run.process.returncode != len(INPUTS) - whole or (whole < len(INPUTS) and time.monotonic() > self.harmed):
            self.fail(
                f"map on host {run.host.number} ended with {run.process.returncode}, {whole} are whole: {err[-3000:]}"
            )

    def _log(self, host: Host) -> str:
        text: str = self.net.run(host.number, ["cat", f"{self.net.runtime(host.number)}/zmesh/default/log"]).stdout
        return text

    def _check_log(self, host: Host) -> None:
        log = self._log(host)
        if "Traceback" in log or "Assertion" in log:
            self.fail(f"the node of host {host.number} says: {log[-4000:]}")

    def _nothing_is_left(self) -> None:
        """See all hosts become one mesh that has nothing to do; then all nodes end."""
        for host in self.hosts:
            self.cluster.await_members(host.number, len(self.hosts), QUIET_S)
            self._check_log(host)
        deadline = time.monotonic() + QUIET_S
        while (left := [self._left(host) for host in self.hosts]) != [[]] * len(self.hosts):
            if time.monotonic() > deadline:
                self.fail(f"left on the hosts: {left}")
                self._tell_nodes()
                return
            ended = self.net.run(0, [sys.executable, "-c", KILL_ALL_NAMED], timeout=QUIET_S)
            assert ended.returncode == 0, ended.stderr
        for host in self.hosts:
            self.net.run(host.number, [ZMESH, "down"], timeout=QUIET_S)
        if pids := self.net.pids():
            self.fail(f"processes are left: {pids}")

    def _left(self, host: Host) -> list[Any]:
        """Return what a node still has to do or to keep."""
        told = self.cluster.status(host.number)
        kept = {key: told["store"][key] for key in ("used", "spilled") if told["store"].get(key)}
        if self.made["drain"] and 0 < told["tables"]["core.replicas._kept"] == told["tables"]["_segments._segments"]:
            kept = {}  # what a drained node has handed over stays until the store needs the space
        return [
            what for what in (told["workers"], told["objects"], told["demands"], told.get("detached"), kept) if what
        ]


def _signal(pids: list[int], number: int) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def chaos(seconds: float, seed: int = 0, faults: list[str] | None = None) -> dict[str, Any]:
    """Make the hosts, run it on them and take them away; "failed" is empty if all held."""
    known = FAULTS if not why_no_loss() else [name for name in FAULTS if name != "loss"]
    with Cluster(HOSTS + 1, cpus=2, store="64M", disk_bytes=DISK_BYTES) as cluster:
        cluster.count = HOSTS  # the last machine has no node
        cluster.start()
        return Chaos(cluster, seed, faults or known).run(seconds)


def main() -> None:
    """Run it as the options say."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--faults", type=lambda text: text.split(","), metavar="A,B", help=f"of {', '.join(FAULTS)}")
    given = parser.parse_args()
    if why_not():
        sys.exit(f"no hosts here: {why_not()}")
    if unknown := set(given.faults or ()) - set(FAULTS):
        parser.error(f"there is no {', '.join(sorted(unknown))}; there are {', '.join(FAULTS)}")
    outcome = chaos(given.minutes * 60, given.seed, given.faults)
    print(json.dumps(outcome | {"failed": len(outcome["failed"])}, indent=2))
    sys.exit(1 if outcome["failed"] else 0)


if __name__ == "__main__":
    main()
