"""A checkpoint on disk: JSON and plain arrays, without pickle: later versions can read it, and it runs no code."""

import json
import os
import shutil
import sys
import zipfile
from pathlib import Path
from typing import Any

import numpy as np

from zmesh._formats import check_format
from zmesh._version import __version__
from zmesh.exceptions import ConfigError
from zmesh.rl.learners.nets import Array
from zmesh.runs import scratch
from zmesh.runs.checkpoints import Checkpoint
from zmesh.runs.storage import plain_path

FORMAT = 1
STATE = "state.json"
ABSENT = "given again"  # in place of a value that JSON cannot hold

Arrays = dict[str, dict[str, Array]]  # {name of a file: {name: array}}


def write(path: str, facts: dict[str, Any], arrays: Arrays) -> None:
    """Write a checkpoint. One that was there is replaced at once, so a crash leaves the old one.

    Other files of the folder stay.
    """
    path = os.path.realpath(path)  # a link stays one
    names = [*(f"{name}.npz" for name in arrays), STATE]
    with scratch.folder() as folder:
        told = {"format": FORMAT, "zmesh": __version__, "files": list(arrays), **facts}
        Path(folder, STATE).write_text(json.dumps(told, indent=1))
        for name, content in arrays.items():
            np.savez(Path(folder, f"{name}.npz"), **content)  # type: ignore[arg-type]  # its stub takes one for a flag
        present = os.listdir(path) if os.path.isdir(path) else names
        if STATE in present and set(present) <= set(names) and not os.path.ismount(path):
            Checkpoint.from_directory(folder).keep(path)
            return
        Path(path, STATE).unlink(missing_ok=True)  # which is the last to come back: without it there is no checkpoint
        for name in names:
            shutil.copyfile(Path(folder, name), Path(path, name))


def read(path: str) -> tuple[dict[str, Any], Arrays]:
    """Return what `write` was given.

    Raises:
        ConfigError: there is no checkpoint, it is damaged, or it is of a later version.
    """
    folder = Path(plain_path(path))
    try:
        facts = dict(json.loads((folder / STATE).read_text()))
    except (OSError, TypeError, ValueError) as error:
        raise ConfigError(f"there is no checkpoint of zmesh.rl in {path}: {error}") from None
    if not isinstance(facts.get("format"), int):
        raise ConfigError(f"there is no checkpoint of zmesh.rl in {path}: {STATE} does not name its format")
    check_format(facts["format"], FORMAT, f"the checkpoint in {path}")
    arrays = {}
    for name in facts.get("files") or [file.stem for file in folder.glob("*.npz")]:
        try:
            with np.load(folder / f"{name}.npz", allow_pickle=False) as content:
                arrays[name] = dict(content)
        except (OSError, ValueError, EOFError, zipfile.BadZipFile) as error:
            raise ConfigError(f"the checkpoint in {path} is damaged: {name}.npz: {error}") from None
    return facts, arrays


def as_json(value: Any) -> Any:
    """Return a value as JSON can hold it: classes by the names of their modules; ABSENT if it cannot."""
    if isinstance(value, type):
        return {"class": f"{value.__module__}:{value.__qualname__}"}
    try:
        return json.loads(json.dumps(value))
    except (TypeError, ValueError):
        return ABSENT


def environment_of(value: Any) -> Any:
    """Return the environment that `as_json` noted; None if it has to be given.

    Only classes of environments are looked up.
    """
    if not isinstance(value, dict):
        return None if value == ABSENT else value
    found = class_of(value, object)
    return found if hasattr(found, "reset") and hasattr(found, "step") else None


def module_of(value: Any) -> Any:
    """Return the class of a net that `as_json` noted.

    Raises:
        ConfigError: it has to be given.
    """
    from torch import nn

    found = class_of(value, nn.Module) if isinstance(value, dict) else None
    if found is None:
        raise ConfigError(
            "the checkpoint does not hold the class of its net: import its module before, or give it: "
            "Algorithm.from_checkpoint(path, rl_module_spec=...)"
        )
    return found


def class_of(value: dict[str, str], base: type) -> type | None:
    """Return the class that `as_json` noted, if it is one of `base`.

    It is looked up in modules that the program has imported: what a stranger's checkpoint names is not run.
    """
    module, _, name = str(value.get("class")).partition(":")
    found = getattr(sys.modules.get(module), name, None)
    return found if isinstance(found, type) and issubclass(found, base) else None
