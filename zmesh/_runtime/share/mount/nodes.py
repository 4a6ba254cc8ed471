"""The files and directories that the kernel knows by number."""

import errno
import itertools
import stat
from collections import OrderedDict
from collections.abc import Callable, Iterable
from math import inf

from zmesh._base.dataclass import dataclass, field
from zmesh._runtime.share.mount import fuse
from zmesh._runtime.share.mount.calls import Future
from zmesh._runtime.share.mount.host import Twin
from zmesh._runtime.share.protocol import Attributes, error_of

FILES_MAX = 10_000  # beyond this number, the files that were looked up longest ago are forgotten
STATUS_FILE = b".zmesh-status"  # in the root of the mount; see workers.py


@dataclass(slots=True, eq=False)
class Node:
    """A file is identified by its path and inode, and a directory by its path alone."""

    number: int
    parent: "Node | None"
    name: bytes
    attributes: Attributes
    is_fixed: bool = False  # it carries a mount, or leads to one, so the kernel must never lose it
    is_exported: bool = True  # false above the shared directories
    checked_s: float = -inf  # when the export last reported the attributes
    is_being_read: bool = False  # a directory whose files are opened for reading as soon as they are looked up
    is_being_filled: bool = False  # a directory in which this host has created a file
    creatable: bytes = b""  # in such a directory, the name that was looked up last, if a file may get it
    lookups: int = 0  # the kernel's references
    children: dict[bytes, "Node"] = field(default_factory=dict)
    handles: list[int] = field(default_factory=list)
    contents: object = field(
        default_factory=object
    )  # the version and path if the file is settled, or else a unique token
    paged: object = None  # the contents of which the kernel is known to have no outdated page
    is_outdated: bool = False  # whether the next read must ask the export for the current version
    refreshing: Future | None = None  # the latest such request
    creation: Future | None = None  # the export's reply, while it is outstanding or if it is an error
    writes: int = 0  # how many have been sent
    confirmed_writes: int = 0
    revoke: Callable[[int], None] | None = None  # makes the kernel forget the attributes, if it may keep them
    twin: Twin | None = None

    @property
    def is_directory(self) -> bool:
        """Whether this is a directory."""
        return stat.S_ISDIR(self.attributes.mode)

    def path(self, *below: bytes) -> bytes:
        """Return the path on the program's machine, followed by further names."""
        names, node = [*below], self
        while node.parent is not None:
            names.insert(0, node.name)
            node = node.parent
        return b"/" + b"/".join(names)

    def update(self, attributes: Attributes, now: float) -> None:
        """Adopt what the export has reported."""
        if attributes != self.attributes:
            if attributes.version != self.attributes.version:
                self.contents = object()
            if self.revoke is not None:
                self.revoke(self.number)
                self.revoke = None
        self.attributes, self.checked_s = attributes, now


class Nodes:
    """The tree of one mount. Its root stands for "/" of the program's machine.

    Args:
        roots: The shared directories.
        mount_points: The paths inside them that are mounted, or mounted over.
    """

    def __init__(self, roots: Iterable[bytes], mount_points: Iterable[bytes]) -> None:
        self.created = 0  # how often this host has added a name
        self._numbers = itertools.count(fuse.ROOT)
        self._by_number: dict[int, Node] = {}
        self._recent_files: OrderedDict[Node, None] = OrderedDict()
        self._root = self._add_fixed(None, b"", stat.S_IFDIR | 0o555)
        self.status = self._add_fixed(self._root, STATUS_FILE, stat.S_IFREG | 0o400)
        for root in roots:
            self._fix(root).is_exported = True
        for path in mount_points:
            self._fix(path)

    def __getitem__(self, number: int) -> Node:
        if number not in self._by_number:
            raise error_of(errno.ESTALE)  # which makes the kernel look the path up again
        return self._by_number[number]

    def _add(self, parent: Node | None, name: bytes, attributes: Attributes) -> Node:
        node = Node(next(self._numbers), parent, name, attributes)
        self._by_number[node.number] = node
        if parent is not None:
            parent.children[name] = node
        return node

    def _add_fixed(self, parent: Node | None, name: bytes, mode: int) -> Node:
        node = self._add(parent, name, Attributes(0, len(self._by_number) + 1, mode, 1, 0, 0, 0, 0))
        node.is_fixed, node.is_exported = True, parent is not None and parent.is_exported
        return node

    def _fix(self, path: bytes) -> Node:
        node = self._root
        for name in path.split(b"/")[1:]:
            node = node.children.get(name) or self._add_fixed(node, name, stat.S_IFDIR | 0o555)
        return node

    def found(self, parent: Node, name: bytes, attributes: Attributes, now: float, *, is_new: bool = False) -> Node:
        """Return the node for an entry that the kernel is about to be given."""
        node = parent.children.get(name)
        if node is None or is_new or not is_same(node.attributes, attributes):
            node = self._add(parent, name, attributes)
        node.update(attributes, now)
        node.lookups += 1
        if stat.S_IFMT(attributes.mode) in (stat.S_IFREG, stat.S_IFLNK):  # others may be in use without a handle
            self._recent_files[node] = None
            self._recent_files.move_to_end(node)
            if len(self._recent_files) > FILES_MAX:
                oldest, _ = self._recent_files.popitem(last=False)
                if not oldest.handles:
                    self.forget(oldest.number, oldest.lookups)
        return node

    def forget(self, number: int, lookups: int) -> None:
        """Release some of the kernel's references."""
        if (node := self._by_number.get(number)) is None:
            return
        node.lookups -= lookups
        if node.lookups <= 0 and not node.is_fixed:
            del self._by_number[number]
            self._recent_files.pop(node, None)
            if node.parent is not None and node.parent.children.get(node.name) is node:
                del node.parent.children[node.name]

    @staticmethod
    def detach(parent: Node, name: bytes) -> Node | None:
        """Take a name out of the tree, and return its node, which may still be open."""
        node = parent.children.pop(name, None)
        if node is not None:
            node.checked_s = -inf
        return node


def is_same(old: Attributes, new: Attributes) -> bool:
    """Return whether two attributes that were found at one path belong to one node."""
    is_same_inode = (old.device, old.inode) == (new.device, new.inode)
    return stat.S_IFMT(old.mode) == stat.S_IFMT(new.mode) and (is_same_inode or stat.S_ISDIR(new.mode))
