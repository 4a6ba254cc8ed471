"""Gives each file and directory one number, since all of a host's shared directories appear to be on one device."""

import contextlib
import os
from collections import OrderedDict

from zmesh._base.stamps import INODE_BITS
from zmesh._runtime.share.protocol import Attributes
from zmesh._system import exports

DISKS_MAX = 1 << (63 - INODE_BITS)
PINNED_MAX = 512


class Identities:
    """Puts the index of a file's device into the upper bits of its inode number.

    A file system may give the inode of a deleted directory to the next one, so the directories that hosts have used
    last are kept open.
    """

    def __init__(self) -> None:
        self._masks: dict[int, int] = {}  # by device
        self._pinned: OrderedDict[int, int] = OrderedDict()  # descriptors, by number

    def mask_of(self, device: int) -> int:
        """Return what turns the inode numbers of a device into those that hosts see, by exclusive or."""
        if device not in self._masks:
            if len(self._masks) >= DISKS_MAX:
                raise RuntimeError(f"the shared directories span more than {DISKS_MAX} file systems")
            self._masks[device] = len(self._masks) << INODE_BITS
        return self._masks[device]

    def number_of(self, status: os.stat_result) -> int:
        """Return the inode number that hosts see."""
        return status.st_ino ^ self.mask_of(status.st_dev)

    def attributes(self, status: os.stat_result) -> Attributes:
        """Return the status that hosts see."""
        return Attributes.of(status, self.mask_of(status.st_dev))

    def pin(self, number: int, parent: int, name: bytes) -> None:
        """Keep a directory's number from being reused for a while."""
        if number in self._pinned:
            self._pinned.move_to_end(number)
            return
        with contextlib.suppress(OSError):
            self._pinned[number] = os.open(name, exports.SEARCH | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)
        if len(self._pinned) > PINNED_MAX:
            os.close(self._pinned.popitem(last=False)[1])

    def keep(self, number: int) -> None:
        """Note that a directory is still in use."""
        if number in self._pinned:
            self._pinned.move_to_end(number)
