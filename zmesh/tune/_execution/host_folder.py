"""The experiment directory as one slot sees it, on a host that may not share the driver's.

Such a host creates trial directories at the same path. If it cannot write there, for example because the path is in
another user's home directory, it uses its default results directory. Only reports and checkpoints are sent to the
driver, so the first trial that leaves other files on a host causes a warning.
"""

import contextlib
import os
import socket

from zmesh._api import internal
from zmesh._base import stamps
from zmesh._base.log import warn
from zmesh._runs.settings import RunConfig
from zmesh.tune._storage.schema import FILE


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
            internal.announces_files_in(self.path)

    def locate(self, directory: str) -> str:
        """Translate the driver's path of a trial directory to this host's."""
        return self.path + directory.removeprefix(self._driver_path)

    def warn_of_files(self, directory: str) -> None:
        """Warn if a trial has left files that the driver cannot see."""
        if self.is_shared:
            return
        names = sorted(name for _, _, names in os.walk(directory) for name in names)
        names = [name for name in names if not name.startswith((".", FILE))]  # the records of a trainer in the trial
        if not names:
            return
        warn(
            "tune.files_on_host",
            f"files that trials write to their directories, such as {names[0]}, stay in {self.path} on the host "
            f"{socket.gethostname()}. To get them, put them in a checkpoint, or choose a storage_path that all hosts "
            "share, as with ZMESH_SHARE",
            key=f"{socket.gethostname()} {self.path}",
        )
