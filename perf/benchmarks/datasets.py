"""Measures the memory of datasets that are many times larger than the store.

Reads, maps, sorts, joins and writes, and then checks the rows. For each stage, it prints the peak private memory of all
processes and the peak use of the store.

    python -m perf.benchmarks.datasets                      # a store of 64 MiB, and ten times as much data
    python -m perf.benchmarks.datasets --store 1024 --times 4
    python -m perf.benchmarks.datasets --times 16 --kill 5  # the delay of a 1 GiB sort if a node dies
"""

import argparse
import contextlib
import os
import pathlib
import signal
import tempfile
import threading
import time
from collections.abc import Iterator
from typing import Any

import numpy as np

import zmesh
from perf.support.processes import descendants_of, memory_of
from zmesh import lifecycle

ROW_BYTES = 8 + 8 + 800
SAMPLE_S = 0.05
FEW_BYTES = 4 << 20  # enough to start all workers, and to have them import what they need


class Peak:
    """The greatest memory of this process and its descendants, in bytes, since the last `take`."""

    def __init__(self) -> None:
        self.private = self.store = 0
        self._ended = threading.Event()
        self._watcher = threading.Thread(target=self._watch, daemon=True)
        self._watcher.start()

    def _watch(self) -> None:
        while not self._ended.wait(SAMPLE_S):
            found = [memory_of(pid) for pid in (os.getpid(), *descendants_of(os.getpid()))]
            self.private = max(self.private, sum(one.get("Pss", 0) - one.get("Pss_Shmem", 0) for one in found))
            self.store = max(self.store, zmesh.status()["store"]["used"])

    def take(self) -> tuple[int, int]:
        """Return (private, in the store), and reset both."""
        found = self.private, self.store
        self.private = self.store = 0
        return found

    def end(self) -> None:
        """Look no more."""
        self._ended.set()
        self._watcher.join()


def filled(batch: dict[str, Any]) -> dict[str, Any]:
    """Return rows of ROW_BYTES, in no order."""
    count = len(batch["id"])
    return {"key": batch["id"] * 7919 % 1_000_003, "id": batch["id"], "pad": np.zeros((count, 100))}


def sort(source: Any, rows: int) -> None:
    """Sort so many rows, and check the result."""
    last = total = 0
    for batch in source.sort("key").iter_batches(batch_size=None):
        assert last <= batch["key"][0]
        assert (np.diff(batch["key"]) >= 0).all()
        last, total = batch["key"][-1], total + batch["id"].sum()
    assert total == rows * (rows - 1) // 2


def sort_on_three(rows: int, kill_s: float | None) -> float:
    """Return the seconds of a sort on three new nodes of this machine. One is killed after `kill_s`."""
    first = lifecycle.start("sort0", {"num_cpus": 1})
    joins = {"num_cpus": 1, "join": [lifecycle.parse_address(first.address)]}
    nodes = [first, lifecycle.start("sort1", joins), lifecycle.start("sort2", joins)]
    killer = threading.Timer(kill_s or 0, os.kill, (nodes[2].pid, signal.SIGKILL))
    try:
        with zmesh.init(first.name):
            while zmesh.cluster_resources()["CPU"] < len(nodes):
                time.sleep(SAMPLE_S)
            zmesh.data.range(12).map(lambda row: time.sleep(0.5) or row).count()  # each node imports
            began = time.perf_counter()
            if kill_s is not None:
                killer.start()
            sort(zmesh.data.range(rows).map_batches(filled, batch_size=1000), rows)
            return time.perf_counter() - began
    finally:
        killer.cancel()
        for node in nodes:
            with contextlib.suppress(zmesh.exceptions.NotRunningError):
                lifecycle.stop(node.name)


def run(folder: pathlib.Path, size: int, show: Any, only: str | None) -> None:
    """Do it all, and call `show` after each part.

    Args:
        size: bytes of the data.
        only: "sort" or "join": only that, with rows that are made for it and not read from files. "map": files are
            read, mapped and written.
    """
    rows = size // ROW_BYTES
    source = zmesh.data.range(rows).map_batches(filled, batch_size=1000)
    if only in (None, "map"):
        source.write_parquet(folder / "in")
        show("make and write")
        source = zmesh.data.read_parquet(folder / "in")
    if only == "map":
        source.map_batches(lambda batch: batch | {"pad": batch["pad"] + 1}).write_parquet(folder / "out")
        show("read, map and write")
        assert zmesh.data.read_parquet(folder / "out").sum("id") == rows * (rows - 1) // 2
        return
    if only is None:
        assert source.map_batches(lambda batch: {"sum": [batch["pad"].sum() + len(batch["id"])]}).sum("sum") == rows
        show("read and map")
    if only != "join":
        sort(source, rows)
        show("sort")
    if only != "sort":
        names = zmesh.data.range(1_000_003).with_column("name", zmesh.data.expressions.col("id"))
        source.join(names, "inner", on="key", right_on="id").write_parquet(folder / "out")
        show("join and write")
        written = zmesh.data.read_parquet(folder / "out")
        assert written.count() == rows
        assert written.sum("id") == rows * (rows - 1) // 2


@contextlib.contextmanager
def mesh(store: int) -> Iterator[Peak]:
    """Start a mesh with a store of so many bytes."""
    with zmesh.init("local", num_cpus=2, object_store_memory=store):
        peak = Peak()
        try:
            yield peak
        finally:
            peak.end()


def main() -> None:
    """Run it and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--store", type=int, default=64, help="MiB of the store (default: %(default)s)")
    parser.add_argument("--times", type=float, default=10, help="the data is so many times as large")
    parser.add_argument("--only", choices=("map", "sort", "join"), help="only this")
    parser.add_argument("--kill", type=int, metavar="ROUNDS", help="time a sort on three nodes, of which one dies")
    options = parser.parse_args()
    store = options.store << 20
    if options.kill:
        rows = int(store * options.times) // ROW_BYTES
        print("| seconds | if one dies halfway | ratio |\n|---:|---:|---:|")
        for _ in range(options.kill):
            calm = sort_on_three(rows, None)
            hit = sort_on_three(rows, calm / 2)
            print(f"| {calm:.1f} | {hit:.1f} | {hit / calm:.2f} |", flush=True)
        return
    began = time.perf_counter()

    def show(part: str) -> None:
        private, used = peak.take()
        print(f"| {part} | {time.perf_counter() - began:.0f} | {private >> 20:,} | {used >> 20:,} |", flush=True)

    print(f"{options.store} MiB of store, {options.store * options.times:,.0f} MiB of data\n")
    print("| part | until second | private MiB | store MiB |\n|---|---:|---:|---:|")
    with tempfile.TemporaryDirectory() as folder, mesh(store) as peak:
        run(pathlib.Path(folder, "few"), FEW_BYTES, lambda part: None, options.only)
        peak.take()
        time.sleep(10 * SAMPLE_S)
        show("idle, after the same with few rows")
        run(pathlib.Path(folder), int(store * options.times), show, options.only)


if __name__ == "__main__":
    main()
