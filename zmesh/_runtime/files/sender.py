"""Decides whether a driver's directory is sent with a function, and when it is sent again."""

import os
from collections.abc import Callable, Collection, Mapping
from typing import Any

from zmesh._base.log import warn
from zmesh._options.archives import File
from zmesh._options.environments import Package
from zmesh._options.limits import is_text
from zmesh._runtime.files.sending.revisions import Revisions
from zmesh._runtime.files.sending.sent import SentDirectories as SentDirectories
from zmesh._runtime.host.processes import current_directory
from zmesh._runtime.share.settings import Share

# Once the revisions in use take this much space, new actors get the files of their class's first one.
PACKAGES_BYTES_MAX = 256 << 20


def paths_to_send(names: list[str], root: str) -> list[str]:
    """See `local_packages.paths_to_send`, which few programs need."""
    from zmesh._runtime.files.sending import local_packages

    return local_packages.paths_to_send(names, root)


class Sender:
    """What a session uses of this package. It has the arguments of `Revisions`. The caller serializes the packing."""

    def __init__(self, store: Callable[[bytes], Any], in_use: Callable[[], Collection[str]]) -> None:
        self.sent: SentDirectories | None = None
        self._sent_to_detached: SentDirectories | None = None
        self._revisions = Revisions(store, in_use)

    def options(self, root: str, share: Share | None, *, are_needed: bool) -> dict[str, Any]:
        """Return the task options that carry the files of a directory, or {} if it is shared or cannot be sent.

        Args:
            are_needed: Whether a host is known to lack them.
        """
        if are_needed and not is_text(root):
            warn(
                "files.invalid_path",
                f"the files in {root!a} are not sent to other hosts, because that path is not valid UTF-8. "
                "Rename the directory",
            )
        if not _can_send(root) or (share and share.contains(root) and share.contains(current_directory())):
            return {}
        self.sent = self.sent or SentDirectories(share)
        options = self.sent.options(root, self._revisions.pack)
        self.sent.edits.keep_only(self._revisions.kept)
        return options

    def options_for_detached(self, root: str, pack: Callable[[str, list[File]], Package]) -> dict[str, Any]:
        """Like `options`, for a whole copy that includes what is shared."""
        if not _can_send(root):
            return {}
        self._sent_to_detached = self._sent_to_detached or SentDirectories()
        return self._sent_to_detached.options(root, pack)

    def should_resend(self, options: Mapping[str, Any]) -> bool:
        """Return whether the files have changed since these options were made, and another revision has room."""
        return self.sent is not None and self._revisions.nbytes < PACKAGES_BYTES_MAX and self.sent.is_outdated(options)


def _can_send(root: str) -> bool:
    return os.path.isdir(root) and is_text(root)
