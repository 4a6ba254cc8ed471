"""Actor classes that tests of several features use."""

import os
import pathlib
import signal
import time
from collections.abc import Iterator

import zmesh


class Minimal:
    """A minimal actor class."""

    def call(self) -> int:
        return 7


def logged_count(log: str, n: int, seconds: float = 0.0, die_at: int = -1) -> Iterator[int]:
    """Yield numbers. The first attempt dies before it yields `die_at`."""
    path = pathlib.Path(log)
    first = not path.read_text()
    try:
        for i in range(n):
            if first and i == die_at:
                os.kill(os.getpid(), signal.SIGKILL)
            with path.open("a") as file:
                file.write(f"{os.getpid()} ")
            yield i
            time.sleep(seconds)
    finally:
        with path.open("a") as file:
            file.write("closed ")


@zmesh.remote
class StreamingCounter:
    def count(self, log: str, n: int, seconds: float = 0.0, die_at: int = -1) -> Iterator[int]:
        yield from logged_count(log, n, seconds, die_at)

    def answer(self) -> int:
        return 42
