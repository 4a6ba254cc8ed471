"""Reads the backups of a run on other hosts."""

import contextlib
import pathlib
from collections.abc import Mapping
from typing import Any

import zmesh


def kept_by_others(run: pathlib.Path) -> list[Mapping[int, Any]]:
    """Return {trial: {iteration: checkpoint}} from each of a run's two backups, or {} for one that is not ready."""
    backups: list[Mapping[int, Any]] = [{}, {}]
    for number in range(2):
        # The backup may not exist yet, or may be being replaced.
        with contextlib.suppress(zmesh.exceptions.ActorNotFoundError, zmesh.exceptions.ActorError):
            content, checkpoints = zmesh.get(zmesh.get_actor(f"tune:{run}:{number}").read.remote())
            backups[number] = checkpoints if content else {}
    return backups
