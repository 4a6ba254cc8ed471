"""The names of `report(checkpoint_dir_name=)`: symbolic links in a run's directory to its numbered checkpoints.

The numbered directories stay, because a name may be reused while an earlier checkpoint is still needed.
"""

import contextlib
import os
from collections.abc import Sequence

from zmesh._runs.checkpoints import Checkpoint, folder_name
from zmesh.exceptions import ConfigError
from zmesh.tune._storage.schema import FILE

CHECKPOINTS = "checkpoints"  # the name of the checkpoint directory


def check_name(name: object) -> None:
    """Raise ConfigError unless a link can have this name."""
    if not isinstance(name, str) or name in ("", CHECKPOINTS) or "/" in name or name.startswith((".", FILE)):
        raise ConfigError(
            f"checkpoint_dir_name must be a name other than {CHECKPOINTS!r} that contains no '/' and does not start "
            f"with '.' or {FILE!r}; got {name!r}"
        )


def _links(folder: str) -> dict[str, str]:
    """Return {link path: checkpoint path} for the named checkpoints in a run's directory."""
    with contextlib.suppress(OSError):
        targets = {entry.path: os.readlink(entry) for entry in os.scandir(folder) if entry.is_symlink()}
        return {
            path: os.path.join(folder, target)
            for path, target in targets.items()
            if os.path.dirname(target) == CHECKPOINTS
        }
    return {}


def update_links(folder: str, iteration: int, names: Sequence[str]) -> None:
    """Name the checkpoint of an iteration, and remove the names of deleted or replaced checkpoints."""
    target = os.path.join(CHECKPOINTS, folder_name(iteration))
    for path, old_target in _links(folder).items():
        if os.path.basename(path) in names or old_target.endswith(target) or not os.path.exists(old_target):
            os.unlink(path)
    for name in set(names):
        os.symlink(target, os.path.join(folder, name))


def named_checkpoints(folder: str) -> dict[str | None, Checkpoint]:
    """Return {path of a numbered directory: the same checkpoint under its name}."""
    named: dict[str | None, Checkpoint] = {}
    for path, target in _links(folder).items():
        named[target] = Checkpoint(path)
        named[target].is_kept = True
    return named
