"""Checks that memory and descriptors level off while remote clients use a mesh for a long time.

    python -m perf.stress.endurance --calls 10000000 --programs 1000

One remote client runs throughout. In each round it makes calls of every kind, with a new function, an actor that it
kills and a file that it appends to, and then runs a short program, which is a remote client too. Prints each process's
private memory and descriptors at ten points, and the tables that have grown since the last one. Exits with 1 if a
process has grown by more than the tolerances in the second half.
"""

import argparse
import contextlib
import gc
import os
import pathlib
import subprocess
import sys
import tempfile

import zmesh
from zmesh import _system, lifecycle
from zmesh._runtime.node.table_sizes import table_sizes
from zmesh._runtime.session import session

POINTS = 10
BYTES_TOLERANCE, DESCRIPTORS_TOLERANCE = 4 << 20, 16
PROGRAM = """
import sys, zmesh
zmesh.init(sys.argv[1])
assert zmesh.nodes()  # here the client is the first to use a link, and for a task the host is
assert zmesh.get(zmesh.remote(lambda: 1).remote()) == 1
"""


@zmesh.remote
class Echo:
    """Returns what it gets."""

    def echo(self, value: int) -> int:
        """Return the value."""
        return value


def run_round(number: int, calls: int, pool: zmesh.Executor) -> None:
    """Make about this many calls."""
    items, actor, task = list(range(calls // 3)), Echo.remote(), zmesh.remote(lambda item: (number, item)[1])
    assert zmesh.get([task.remote(item) for item in items]) == items
    assert zmesh.get([actor.echo.remote(item) for item in items]) == items
    assert list(pool.map(abs, items)) == items
    assert len(zmesh.get(task.remote(zmesh.put(bytes(1 << 18))))) == 1 << 18
    zmesh.kill(actor)
    with open("history.csv", "a") as history:
        print(number, file=history)


def tables(nodes: list[lifecycle.RunningNode]) -> dict[str, int]:
    """Return the sizes of all tables, by process and path."""
    sizes = {node.name: lifecycle.status(node.name)["tables"] for node in nodes}
    sizes["its node"] = zmesh.status()["tables"]
    sizes["driver"] = table_sizes(session.current(), ("zmesh._core.", "zmesh._runtime."))
    return {f"{process}: {path}": size for process, own in sizes.items() for path, size in own.items()}


def endure(nodes: list[lifecycle.RunningNode], calls: int, programs: int) -> bool:
    """Run the rounds. Return whether all processes have levelled off."""
    pids = {"driver": os.getpid(), "its node": zmesh.init(nodes[0].address)["pid"]}
    pids |= {node.name: node.pid for node in nodes}
    rounds, samples, sizes = max(1, programs // POINTS), [], {}
    print(f"{'calls':>12}", *(f"{name:>20}" for name in pids))
    with zmesh.Executor() as pool:
        for point in range(1, POINTS + 1):
            for number in range(rounds):
                run_round(point * rounds + number, calls // (POINTS * rounds), pool)
                subprocess.run([sys.executable, "-c", PROGRAM, nodes[number % len(nodes)].address], check=True)
            gc.collect()
            samples.append(
                [(_system.anonymous_bytes(pid), len(os.listdir(f"/proc/{pid}/fd"))) for pid in pids.values()]
            )
            cells = (f"{nbytes / 1e6:9.2f} MB {count:3} fds" for nbytes, count in samples[-1])
            print(f"{calls * point // POINTS:12,}", *cells, flush=True)
            before, sizes = sizes, tables(nodes)
            for name, size in sizes.items():
                if size - before.get(name, 0) >= max(3, rounds // 5):
                    print(f"    {name}: {before.get(name, 0)} -> {size}", flush=True)
    return all(
        end[0] - middle[0] <= BYTES_TOLERANCE and end[1] - middle[1] <= DESCRIPTORS_TOLERANCE
        for middle, end in zip(samples[POINTS // 2 - 1], samples[-1], strict=True)
    )


def main() -> None:
    """Run it on two nodes of its own."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--calls", type=int, default=10_000_000)
    parser.add_argument("--programs", type=int, default=1000)
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as top, contextlib.ExitStack() as stack:
        for name in ("XDG_RUNTIME_DIR", "XDG_CONFIG_HOME", "XDG_CACHE_HOME", "XDG_STATE_HOME", "PWD"):
            pathlib.Path(top, name).mkdir(mode=0o700)
            os.environ[name] = os.path.join(top, name)
        stack.enter_context(contextlib.chdir(os.environ["PWD"]))
        nodes: list[lifecycle.RunningNode] = []
        for name in ("a", "b"):
            seeds = [lifecycle.parse_address(node.address) for node in nodes]
            nodes.append(lifecycle.start(name, {"num_cpus": 1, "join": seeds}))
            stack.callback(lifecycle.stop, name)
        stack.callback(zmesh.shutdown)
        is_flat = endure(nodes, given.calls, given.programs)
    sys.exit(not is_flat)


if __name__ == "__main__":
    main()
