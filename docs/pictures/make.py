"""Make the pictures of the dashboard that the documents show: `python -m docs.pictures.make` in the root of the clone.

Nodes of this machine stand for hosts, so it should be otherwise idle. Needs
Chromium, Pillow and the `watch` extra.
"""

import contextlib
import os
import pathlib
import random
import tempfile
import time
from collections.abc import Callable, Iterator

from PIL import Image

import zmesh
from tests.browser import Browser, browser
from zmesh import lifecycle

HERE = pathlib.Path(__file__).parent
BYTES_MAX = 150_000


def compute(seconds: float) -> None:
    """Keep a core busy."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        pass


@zmesh.remote(max_retries=0)
def parse_columns(number: int) -> int:
    """Read a file, of which some have a hole."""
    print(f"file {number:05}")
    compute(random.uniform(0.1, 0.3))
    return int(float("n/a" if number % 37 == 3 else "1"))


@zmesh.remote
def summarize(number: int) -> int:
    """Take longer."""
    compute(random.uniform(0.4, 1.0))
    return number


@zmesh.remote(max_retries=0)
def fetch(number: int) -> int:
    """Ask a server that does not always answer."""
    time.sleep(random.uniform(0.5, 1.5))
    if number % 48 == 16:
        raise TimeoutError("no answer from 10.0.0.7:5432 within 4 s")
    return number


@zmesh.remote(resources={"licence": 1})
def solve(number: int) -> int:
    """Use something of which there is one."""
    compute(9)
    return number


def work() -> list[zmesh.ObjectRef[int]]:
    """Keep all cores busy for some minutes."""
    calls: list[Callable[[], zmesh.ObjectRef[int]]] = []
    for number in range(3000):
        calls.append(lambda number=number: parse_columns.remote(number))  # type: ignore[misc]
        if number % 5 == 0:
            calls.append(lambda number=number: summarize.remote(number))  # type: ignore[misc]
        if number % 16 == 0:
            calls.append(lambda number=number: fetch.remote(number))  # type: ignore[misc]
    return [call() for call in calls]


def wait() -> list[zmesh.ObjectRef[int]]:
    """Let many calls need what one has, beside a little other work."""
    return [solve.remote(number) for number in range(40)] + [summarize.remote(number) for number in range(20)]


@contextlib.contextmanager
def mesh(names: list[str], cpus: int) -> Iterator[str]:
    """Start some nodes, and return the address of their dashboard."""
    with tempfile.TemporaryDirectory(prefix="zp-") as folder:
        os.environ |= {"XDG_RUNTIME_DIR": folder, "XDG_CONFIG_HOME": folder}
        started: list[lifecycle.RunningNode] = []
        try:
            for name in names:
                join = [lifecycle.parse_address(started[0].address)] if started else []
                resources = {} if started else {"licence": 1}
                started.append(lifecycle.start(name, {"num_cpus": cpus, "join": join, "resources": resources}))
            with zmesh.init("oak", log_to_driver=False):
                yield zmesh.dashboard(0).url
        finally:
            for node in reversed(started):
                lifecycle.stop(node.name, now=True)


def picture(tab: Browser, name: str, until: str, seconds: float, height: int) -> None:
    """Look at the page for some time, and write it down."""
    tab.until(until)
    time.sleep(seconds)
    path = HERE / name
    tab.picture(str(path), clip={"height": height})
    with Image.open(path) as drawn:  # 256 colours are a third of the bytes
        few = drawn.convert("RGB").quantize(256, Image.Quantize.MEDIANCUT, kmeans=2, dither=Image.Dither.NONE)
    few.save(path, optimize=True)
    assert path.stat().st_size < BYTES_MAX, f"{name} has {path.stat().st_size:,} bytes"
    print(f"{path}: {path.stat().st_size:,} bytes")


def main() -> None:
    """Make them all."""
    with browser() as tab:
        tab.look(1280, 1000, scale=1.5)
        with mesh(["oak", "elm"], max(1, (os.cpu_count() or 2) // 2)) as address:
            refs = work()
            tab.open(address)
            picture(tab, "dashboard.png", "TimeoutError", 45, 960)
            del refs
        with mesh(["oak", "elm"], 2) as address:
            refs = wait()
            tab.open(address)
            picture(tab, "waits.png", "idle with work queued", 35, 960)
            del refs


if __name__ == "__main__":
    main()
