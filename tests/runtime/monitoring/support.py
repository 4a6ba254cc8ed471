"""Helpers that build fake task runs and read them back from a worker's flight recorder."""

from types import SimpleNamespace
from typing import Any

from zmesh._runtime.monitoring.recorder import Recording
from zmesh._wire.rows import Run, iter_runs

OWNER = b"owner of 16 byte"


def spec(name: str, **options: Any) -> Any:
    return SimpleNamespace(name=name, options=options)


def run(function: Any, seq: int, started: float, attempt: int = 0) -> Any:
    return SimpleNamespace(spec=function, victim=OWNER, seq=seq, attempt=attempt, started=started)


def unpacked(recording: Recording, since: float = 0.0) -> list[Run]:
    return list(iter_runs(recording.runs(since)))
