"""Measures programs on hosts whose links are slower than their CPUs, against the time of a good schedule. Needs root.

    python -m perf.benchmarks.network [--rounds N] [--peers PYTHON] [--rate MB_PER_S] [--setting NAME] [PROGRAM ...]

Six hosts of two CPUs and the driver's host of none are network namespaces (tests/hosts/namespaces.py). Each link
carries 10 MB/s each way, which per core is gigabit Ethernet for hosts of 24 cores. The programs and their ideal times
are in perf/workloads/network_programs.py. `--peers` names an interpreter with ray and distributed.
`--setting` selects a cluster that is not uniform instead; perf/workloads/uneven_programs.py describes those.
"""

import argparse
import contextlib
import json
import os
import shutil
import statistics
import subprocess
import sys
import threading
from collections.abc import Sequence
from typing import Any

from perf.benchmarks import bare_transfer
from perf.support.latency import delayed
from perf.support.table import LEAD, OURS, Round, format_number, lead, markdown, rotated, with_spread
from perf.workloads import network_programs, uneven_programs
from perf.workloads.network_programs import HOSTS, PROGRAMS
from tests.hosts.namespaces import Hosts, why_not
from zmesh._runtime.network.sealed import is_fast

TITLES = {"zmesh": OURS, "ray": "Ray", "dask": "Dask"}
TURN_S_MAX = 1500.0
SUMMARIES = {
    "uniform": "Data movement on 10 MB/s links",
    "items": "Items of unequal cost",
    "hosts": "Hosts of unequal speed",
    "distant": "A distant client",
    "fast": "Arrays on unlimited links",
}
CLIENT_PORTS = {"zmesh": 27700, "ray": 10001, "dask": 8786}
DISTANT_DELAY_S, DISTANT_RATE = 0.02, 5e6
WITH_HEADERS = 1514 / 1448  # a link's limit counts the headers of Ethernet, IP and TCP
QUIET = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
Figures = tuple[float, float, float]  # seconds, MB sent by all hosts, MB through the driver's link


def _node_command(system: str, python: str, hosts: Hosts, host: int) -> list[str]:
    address, head = hosts.address(host), hosts.address(0)
    resources = ["--num-cpus", str(2 * bool(host)), "--resources", json.dumps({f"host{host}": 100})]
    if system == "zmesh":
        return [_beside(python, "zmesh"), "up", "--host", address, *resources, *["--join", head] * bool(host)]
    if system == "ray":
        role = ["--address", f"{head}:6379"] if host else ["--head", "--include-dashboard", "false"]
        options = ["--node-ip-address", address, "--object-store-memory", str(700 << 20), "--disable-usage-stats"]
        return [_beside(python, "ray"), "start", *role, *options, *resources]
    role = ["dask_worker", f"{head}:8786", "--nthreads", "2", "--no-nanny", "--name", f"host{host}"]
    module, *options = role if host else ["dask_scheduler"]
    return [python, "-m", f"distributed.cli.{module}", *options, "--host", address, "--no-dashboard"]


def _beside(python: str, command: str) -> str:
    return os.path.join(os.path.dirname(python), command)


def _programs(setting: str) -> dict[str, Any]:
    return PROGRAMS if setting == "uniform" else uneven_programs.SETTINGS[setting]


def take_turn(system: str, python: str, rate: float, setting: str, names: Sequence[str]) -> dict[str, Figures]:
    """Start a system on new hosts, and run the programs. The hosts reach nothing but each other."""
    figures: dict[str, Figures] = {}
    variables = {"OMP_NUM_THREADS": "1", "RAY_USAGE_STATS_ENABLED": "0", "UNEVEN_SETTING": setting}
    variables |= {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": os.urandom(16).hex()}
    installed = [os.path.dirname(os.path.dirname(python)), *filter(None, os.getenv("PYTHONPATH", "").split(":"))]
    limit = rate if setting in ("uniform", "hosts") else None
    own = HOSTS + 1 if setting == "distant" else 0  # the driver's host
    with Hosts(max(HOSTS, own) + 1, rate=limit, installed=installed) as hosts, contextlib.ExitStack() as stack:
        if setting == "hosts":
            hosts.throttle(2, rate / 10)
        if system == "zmesh":
            hosts.run(0, [_beside(python, "zmesh"), "key", "create"]).check_returncode()
        for host in range(HOSTS + 1):
            command = _node_command(system, python, hosts, host)
            process = hosts.popen(host, command, env=variables, cwd=hosts.home(host), **QUIET)
            if system != "dask" and process.wait():
                sys.exit(f"{' '.join(command)} failed")
        os.mkdir(project := f"{hosts.home(own)}/project")
        script, address = shutil.copy(network_programs.__file__, project), hosts.address(0)
        if setting != "uniform":
            script = shutil.copy(uneven_programs.__file__, project)
        if setting == "distant":
            hosts.throttle(own, DISTANT_RATE * WITH_HEADERS)
            stack.enter_context(delayed(hosts, own, DISTANT_DELAY_S))
            address = f"{address}:{CLIENT_PORTS[system]}"
        command = [python, script, system, address, *names]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
        driver = hosts.popen(own, command, env=variables, cwd=project, **pipes)
        watchdog = threading.Timer(TURN_S_MAX, driver.kill)
        watchdog.daemon = True
        watchdog.start()
        before = hosts.traffic()
        for line in (line for line in driver.stdout if line.startswith("event ")):
            event, after = json.loads(line.removeprefix("event ")), hosts.traffic()
            if "seconds" in event:
                moved = [
                    (sent - was[0], received - was[1]) for (sent, received), was in zip(after, before, strict=True)
                ]
                figures[event["name"]] = event["seconds"], sum(sent for sent, _ in moved) / 1e6, sum(moved[own]) / 1e6
                print(system, event["name"], *map(format_number, figures[event["name"]]), file=sys.stderr)
            before = after
            driver.stdin.write("\n")
        watchdog.cancel()
        if driver.wait():
            sys.exit(f"the programs failed with {system}")
    return figures


def print_tables(rounds: list[dict[str, dict[str, Figures]]], setting: str) -> None:
    """Print the medians. A peer's mean covers the programs that it can run."""
    programs, summary = _programs(setting), f"{SUMMARIES[setting]}, geometric mean of time / ideal"
    seconds: list[Round] = [
        {TITLES[system]: {name: figures[0] for name, figures in of.items()} for system, of in one.items()}
        for one in rounds
    ]
    for times in (times for one in seconds for times in one.values() if times):
        times[summary] = statistics.geometric_mean(times[name] / programs[name][1] for name in times)
    peers = [title for title in TITLES.values() if title in seconds[0] and title != OURS]
    rows = [["", "Ideal", OURS, *peers, "MB sent", "MB through the driver", LEAD]]
    for name in seconds[0][OURS]:
        columns = [[one[title][name] for one in seconds if name in one[title]] for title in (OURS, *peers)]
        cells = [with_spread(values) if values else "" for values in columns]
        if name == summary:
            rows.append([summary, "", *cells, "", "", ""])
            continue
        _, *megabytes = map(statistics.median, zip(*(one["zmesh"][name] for one in rounds), strict=True))
        cells += [*(f"{one:.1f}" for one in megabytes), lead(name, cells[0], cells[1:])]
        title = name.replace("_", " ").capitalize().replace(" mb", " MB").replace(" kb", " kB")
        rows.append([f"{title}, s", format_number(programs[name][1]), *cells])
    print(markdown(rows))


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("programs", nargs="*", metavar="PROGRAM", help=f"by default all: {', '.join(PROGRAMS)}")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--peers", metavar="PYTHON", help="an interpreter that can import ray and distributed")
    parser.add_argument("--rate", type=float, default=10.0, help="MB/s of each link; the ideal times hold for 10")
    parser.add_argument("--setting", choices=SUMMARIES, default="uniform")
    given = parser.parse_args()
    if unknown := [name for name in given.programs if name not in _programs(given.setting)]:
        parser.error(f"unknown programs: {', '.join(unknown)}")
    if why_not():
        sys.exit(f"no namespaces here: {why_not()}")
    peer = given.peers and shutil.which(given.peers)
    pythons = {"zmesh": sys.executable} | ({"ray": peer, "dask": peer} if given.peers else {})
    rate = given.rate * 1e6 * WITH_HEADERS
    rounds, bare = [], []
    for number in range(given.rounds):
        systems = rotated(pythons, number)
        rounds.append({one: take_turn(one, pythons[one], rate, given.setting, given.programs) for one in systems})
        if given.setting == "fast" and is_fast():
            bare.append([*map(bare_transfer.transfer_s, bare_transfer.CIPHERS)])
    print_tables(rounds, given.setting)
    if bare:
        print(f"\n{bare_transfer.table(bare)}")


if __name__ == "__main__":
    main()
