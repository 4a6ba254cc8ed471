"""The experiment directory as one slot sees it, on a host that may not share the driver's.

Such a host creates trial directories at the same path. If it cannot write there, for example because the path is in
another user's home directory, it uses its default results directory. When a trial ends, the files in its directory
are sent to the driver.
"""

import contextlib
import os
import stat

from zmesh._base import stamps
from zmesh._runs.checkpoints import Checkpoint, is_checkpoint_folder, snapshot_files
from zmesh._runs.settings import RunConfig
from zmesh.tune._storage.schema import FILE

CLOCK_TICK_S = 2.0  # the coarsest times of files
MISSING_INPUT = (
    "A trial runs in its own directory, so use an absolute path for an input, or one below $TUNE_ORIG_WORKING_DIR, "
    "which is your program's directory"
)


class HostFolder:
    """Locates the trial directories of an experiment on this host.

    Args:
        folder: The experiment directory on the driver's host.
        marker: The stamp of a file that the driver has created there. Without it, the database is looked for.

    Attributes:
        is_shared: Whether this host sees the driver's directory, and not merely one with the same path.
        path: The experiment directory on this host.
    """

    def __init__(self, folder: str, marker: stamps.Stamp | None = None) -> None:
        self._driver_path = self.path = folder
        self.is_shared = stamps.is_shared(marker) if marker else os.path.exists(os.path.join(folder, FILE))
        if not self.is_shared:
            with contextlib.suppress(OSError):
                os.makedirs(folder, exist_ok=True)
            if not os.access(folder, os.W_OK):
                self.path = RunConfig(name=os.path.basename(folder)).folder("")
                os.makedirs(self.path, exist_ok=True)

    def locate(self, directory: str) -> str:
        """Translate the driver's path of a trial directory to this host's."""
        return self.path + directory.removeprefix(self._driver_path)

    def files_to_send(self, directory: str, since: float) -> Checkpoint | None:
        """Return the regular files in a trial's directory that have changed since a time, if the driver lacks any."""
        if self.is_shared:
            return None
        names = []
        for folder, subfolders, files in os.walk(directory):
            if folder == directory:  # the driver decides which checkpoints are kept
                subfolders[:] = [name for name in subfolders if not is_checkpoint_folder(name)]
            for path in (os.path.join(folder, name) for name in files):
                status = os.lstat(path)
                if stat.S_ISREG(status.st_mode) and status.st_ctime >= since - CLOCK_TICK_S:
                    names.append(os.path.relpath(path, directory))
        return snapshot_files(directory, names) if names else None


def explain_missing_input(error: BaseException) -> None:
    """Add a note to the error of code that ran in a trial's directory, if a relative path may have caused it."""
    if isinstance(error, FileNotFoundError) and not str(error.filename).startswith(os.sep):
        error.add_note(MISSING_INPUT)
