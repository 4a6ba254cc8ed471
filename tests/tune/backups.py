"""Reads the copies of a run that other hosts keep."""

import contextlib
import pathlib
from collections.abc import Mapping
from typing import Any

import zmesh


def kept_by_others(run: pathlib.Path) -> list[Mapping[int, Any]]:
    """Return what each of the two other hosts keeps of a run: {trial: its checkpoints by step}, {} at first."""
    found: list[Mapping[int, Any]] = [{}, {}]
    for number in range(2):
        with contextlib.suppress(zmesh.exceptions.ActorNotFoundError, zmesh.exceptions.ActorError):  # it is replaced
            content, checkpoints = zmesh.get(zmesh.get_actor(f"tune:{run}:{number}").read.remote())
            found[number] = checkpoints if content else {}
    return found
