"""The checkpoint format: JSON and NumPy arrays without pickle, so it is stable and loading it runs no code."""

import contextlib
import json
import os
import shutil
import sys
import uuid
import zipfile
from pathlib import Path
from typing import Any

import numpy as np

from zmesh._base.files.local import exists, files_below
from zmesh._base.files.locations import is_url, plain_path
from zmesh._base.formats import check_format
from zmesh._base.urls import redacted_errors
from zmesh._version import __version__
from zmesh.exceptions import ConfigError
from zmesh.rl._learners.networks import Array

FORMAT = 3  # see _upgrade.py
STATE = "state.json"
COMMITTED = ".zmesh-next"  # holds the files of a committed checkpoint until they have been moved into place
ABSENT = "given again"  # the stored placeholder for a value that JSON cannot represent

Arrays = dict[str, dict[str, Array]]  # {file name: {array name: array}}


def write(path: str, state: dict[str, Any], arrays: Arrays) -> None:
    """Write a checkpoint. An existing one is replaced in a single step, so a crash leaves the old one intact.

    The files are written to a subdirectory, which is committed by renaming it, and then moved into place. Other files
    in the directory are preserved.
    """
    path = os.path.realpath(path)  # write through a symbolic link instead of replacing it
    with contextlib.suppress(FileNotFoundError, json.JSONDecodeError, UnicodeDecodeError, KeyError, TypeError):
        check_format(
            json.loads(_newest_file(Path(path), STATE).read_text())["format"], FORMAT, f"the checkpoint in {path}"
        )
    _move_into_place(path)  # finish an earlier write that was interrupted
    folder = os.path.join(path, f"{COMMITTED}.{uuid.uuid4().hex[:8]}.partial")
    os.makedirs(folder)
    try:
        document = {"format": FORMAT, "zmesh": __version__, "files": list(arrays), **state}
        Path(folder, STATE).write_text(json.dumps(document, indent=1))
        for name, content in arrays.items():
            with open(Path(folder, _file_name(name)), "wb") as file:
                np.savez(file, **content)  # type: ignore[arg-type]  # the stub matches the arrays to allow_pickle
        os.rename(folder, os.path.join(path, COMMITTED))
    finally:
        for partial in Path(path).glob(f"{COMMITTED}.*.partial"):
            shutil.rmtree(partial, ignore_errors=True)
    _move_into_place(path)


def _file_name(name: str) -> str:
    return f"{name.replace('/', '%2F')}.npz"  # the name may contain a policy's name, and thus a slash


def _move_into_place(path: str) -> None:
    committed = Path(path, COMMITTED)
    for name in sorted(files_below(committed), key=lambda name: name == STATE):
        os.replace(committed / name, Path(path, name))
    with contextlib.suppress(FileNotFoundError):
        committed.rmdir()


def _newest_file(folder: Path, name: str) -> Path:
    return folder / COMMITTED / name if exists(folder / COMMITTED / name) else folder / name


@redacted_errors()
def read(path: Any) -> tuple[dict[str, Any], Arrays]:
    """Return the state and arrays that were passed to `write`.

    Raises:
        ConfigError: The checkpoint is missing, is corrupt, or has a newer format.
    """
    path = getattr(path, "path", path)  # a Checkpoint or a path
    if is_url(path):
        raise ConfigError(f"a zmesh.rl checkpoint must be a local directory; got {path}. Download it first")
    folder = Path(plain_path(path))
    try:
        state = dict(json.loads(_newest_file(folder, STATE).read_text()))
    except (OSError, TypeError, ValueError) as error:
        raise ConfigError(f"no zmesh.rl checkpoint found in {path}: {error}") from None
    if not isinstance(state.get("format"), int):
        raise ConfigError(f"no zmesh.rl checkpoint found in {path}: {STATE} has no format version")
    check_format(state["format"], FORMAT, f"the checkpoint in {path}")
    arrays = {}
    for name in state.get("files") or [file.stem for file in folder.glob("*.npz")]:
        try:
            with np.load(_newest_file(folder, _file_name(name)), allow_pickle=False) as content:
                arrays[name] = dict(content)
        except (OSError, ValueError, EOFError, zipfile.BadZipFile) as error:
            raise ConfigError(f"the checkpoint in {path} is corrupt: {name}.npz: {error}") from None
    return state, arrays


def as_json(value: Any) -> Any:
    """Convert a value for JSON. Classes are stored by module and name, and unsupported values become ABSENT."""
    if isinstance(value, type):
        return {"class": f"{value.__module__}:{value.__qualname__}"}
    try:
        return json.loads(json.dumps(value))
    except TypeError, ValueError:
        return ABSENT


def resolve_environment(value: Any) -> Any:
    """Resolve an environment stored by `as_json`, or return None if the user must supply it.

    Only classes that look like environments are accepted.
    """
    if not isinstance(value, dict):
        return None if value == ABSENT else value
    cls = resolve_class(value, object)
    return cls if hasattr(cls, "reset") and hasattr(cls, "step") else None


def resolve_module(value: Any) -> Any:
    """Resolve a network class stored by `as_json`.

    Raises:
        ConfigError: The class cannot be found, so the user must supply it.
    """
    from torch import nn

    cls = resolve_class(value, nn.Module) if isinstance(value, dict) else None
    if cls is None:
        raise ConfigError(
            "cannot find the checkpoint's network class. Import its module first, or pass it: "
            "Algorithm.from_checkpoint(path, rl_module_spec=...)"
        )
    return cls


def resolve_class(value: dict[str, str], base: type) -> type | None:
    """Resolve a class stored by `as_json`, or return None unless it is a subclass of `base`.

    Only modules that are already imported are searched, so an untrusted checkpoint cannot trigger an import.
    """
    module, _, name = str(value.get("class")).partition(":")
    cls = getattr(sys.modules.get(module), name, None)
    return cls if isinstance(cls, type) and issubclass(cls, base) else None
