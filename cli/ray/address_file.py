"""The file `ray_current_cluster`, from which scripts read the address of the head. zmesh itself never reads it."""

import contextlib
import os
import sys
import tempfile

from zmesh import lifecycle
from zmesh._base.log import warn

NAME = "ray_current_cluster"


def _default_directory() -> str:
    system = os.environ.get("TMPDIR") if sys.platform == "linux" else None
    return os.path.join(os.environ.get("RAY_TMPDIR") or system or "/tmp", "ray")


def write(address: str, temp_dir: str | None) -> None:
    """Write the file into `temp_dir`, or into Ray's default directory. A failure gives only a warning."""
    directory = temp_dir or _default_directory()
    try:
        with contextlib.suppress(FileExistsError):
            os.makedirs(directory)
            if not temp_dir:
                os.chmod(directory, 0o1777)  # Ray needs to write there, for all users of the host
        # Renaming never shows a partial file, and does not follow a link that another user has put there.
        fd, written = tempfile.mkstemp(prefix=f".{NAME}", dir=directory)
        try:
            with open(fd, "w", encoding="utf-8") as file:
                os.fchmod(fd, 0o644)
                file.write(address)
            os.replace(written, os.path.join(directory, NAME))
        except OSError:
            os.unlink(written)
            raise
    except OSError as error:
        warn("ray.address_file", f"cannot write {os.path.join(directory, NAME)}: {error.strerror}")


def remove_if_unused() -> None:
    """Remove the file from the default directory, unless a node is still running."""
    if not lifecycle.running():
        with contextlib.suppress(OSError):
            os.unlink(os.path.join(_default_directory(), NAME))
