"""The files and directories that the kernel knows by number."""

import errno
import itertools
import stat
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from math import inf

from zmesh._runtime.share.mount import fuse
from zmesh._runtime.share.mount.records import Node
from zmesh._runtime.share.protocol import Attributes, ExplainedError, error_of
from zmesh._runtime.share.settings import HOST_ROOT, TEMPORARY_FILES

FILES_MAX = 10_000  # beyond this number, the files that were looked up longest ago are forgotten
STAND_INS_MAX = 1000
STATUS_FILE = b".zmesh-status"  # in the root of the mount; see workers.py


class Nodes:
    """The tree of one mount. Its root stands for "/" of the program's machine.

    Args:
        roots: The shared directories.
        mount_points: The paths inside them that are mounted, or mounted over.
        fenced: The directories in which all that is not shared is fenced.
    """

    def __init__(self, roots: Iterable[bytes], mount_points: Iterable[bytes], fenced: Iterable[bytes] = ()) -> None:
        self.on_forgotten: Callable[[Node], None] = lambda node: None  # of one that still has its name
        self._numbers = itertools.count(fuse.ROOT)
        self._by_number: dict[int, Node] = {}
        self._recent_files: OrderedDict[Node, None] = OrderedDict()
        self._stand_ins: deque[Node] = deque()
        self._root = self._add_fixed(None, b"", stat.S_IFDIR | 0o555)
        self.status = self._add_fixed(self._root, STATUS_FILE, stat.S_IFREG | 0o400)
        self.temporary_files = self._add_fixed(self._root, TEMPORARY_FILES.encode(), stat.S_IFREG | 0o200)
        self._add_fixed(self._root, HOST_ROOT.encode(), stat.S_IFDIR | 0o555)
        for path in sorted(fenced):
            self._fix(path).is_fenced = True
        for root in roots:
            node = self._fix(root)
            node.is_exported, node.is_fenced = True, False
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
        node = self._add(parent, name, Attributes(len(self._by_number) + 1, mode, 1, 0, 0, 0, 0))
        node.is_fixed, node.is_exported = True, parent is not None and parent.is_exported
        node.is_fenced = parent is not None and parent.is_fenced
        return node

    def _fix(self, path: bytes) -> Node:
        node = self._root
        for name in path.split(b"/")[1:]:
            node = node.children.get(name) or self._add_fixed(node, name, stat.S_IFDIR | 0o555)
        return node

    def found(self, parent: Node, name: bytes, attributes: Attributes, asked_s: float, *, is_new: bool = False) -> Node:
        """Return the node for an entry that the kernel is about to be given."""
        node = parent.children.get(name)
        if node is None or is_new or not node.is_at(attributes):
            node = self._add(parent, name, attributes)
        node.update(attributes, asked_s)
        return self.refer(node)

    def refer(self, node: Node) -> Node:
        """Count the reference that the kernel is about to be given."""
        node.lookups += 1
        if stat.S_IFMT(node.attributes.mode) in (stat.S_IFREG, stat.S_IFLNK):  # others may be in use without a handle
            self._recent_files[node] = None
            self._recent_files.move_to_end(node)
            if len(self._recent_files) > FILES_MAX:
                oldest, _ = self._recent_files.popitem(last=False)
                if not oldest.files:
                    self.forget(oldest.number, oldest.lookups)
        return node

    def stand_in(self, attributes: Attributes, refusal: ExplainedError) -> Node:
        """Return a node with the attributes of something that is not shared, which cannot be used in any other way."""
        name = b".zmesh-outside-%d-%o" % (attributes.inode, stat.S_IFMT(attributes.mode))
        if (node := self._root.children.get(name)) is None:
            self._stand_ins.append(node := self._add_fixed(self._root, name, attributes.mode))
            if len(self._stand_ins) > STAND_INS_MAX:
                oldest = self._stand_ins.popleft()
                del self._by_number[oldest.number], self._root.children[oldest.name]
        node.attributes, node.refusal = attributes, refusal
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
                self.on_forgotten(node)

    @staticmethod
    def detach(parent: Node, name: bytes) -> Node | None:
        """Take a name out of the tree, and return its node, which may still be open."""
        node = parent.children.pop(name, None)
        if node is not None:
            node.checked_s = -inf
        return node
