"""Finds the paths at which a rank of a Tune trial keeps its model, so that Tune can keep other trials away from them.

They are the directories that it reports as checkpoints, and the files that it saves and loads again with torch.
Nothing is redirected: a lock or a log of all trials cannot be told from a file of one.
"""

import functools
import os
import sys
import time
from collections.abc import Callable
from typing import Any

from zmesh._api import internal
from zmesh.runtime_context import get_runtime_context

CLOCK_ERROR_S = 0.02  # the times of files come from a coarse clock


def locate(path: str) -> tuple[str, str]:
    """Return (node, real path). The node is "" if other hosts may have the same file at that path."""
    path = os.path.realpath(path)
    return get_runtime_context().get_node_id() if internal.is_in_copy(path) else "", path


def watch_torch(claim: Callable[[str], None]) -> None:
    """Call `claim` with each path that this process passes to `torch.save` and later to `torch.load`."""
    if (torch := sys.modules.get("torch")) is None:
        return
    original_save, original_load, saved = torch.save, torch.load, set[str]()
    began_at = time.time() - CLOCK_ERROR_S

    def is_renamed_save(path: str) -> bool:  # an atomic save writes a temporary file beside the final one
        beside = (other for other in [*saved] if os.path.dirname(other) == os.path.dirname(path))
        return not all(map(os.path.exists, beside)) and os.path.getmtime(path) >= began_at

    @functools.wraps(original_save)
    def save(obj: Any, f: Any, *args: Any, **kwargs: Any) -> Any:
        saved.add(_path_of(f))
        return original_save(obj, f, *args, **kwargs)

    @functools.wraps(original_load)
    def load(f: Any, *args: Any, **kwargs: Any) -> Any:
        if (path := _path_of(f)) and (path in saved or is_renamed_save(path)):
            claim(path)
        return original_load(f, *args, **kwargs)

    for module in torch, torch.serialization:  # pickle looks them up in the second
        vars(module).update(save=save, load=load)


def _path_of(file: Any) -> str:
    name = file if isinstance(file, os.PathLike) else getattr(file, "name", file)
    return os.path.abspath(os.fsdecode(name)) if isinstance(name, str | bytes | os.PathLike) else ""
