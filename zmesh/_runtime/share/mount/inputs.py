"""Notices when a task changes a file that it reads. A retry would start from the changed file, so there must be none.

A file that the task has created, or emptied before reading it, does not count: a retry would do that again. The node
is told before the change is sent, so its report to the task's owner is ahead of the change on the link.
"""

from zmesh._runtime.share.mount.host import Supervisor
from zmesh._runtime.share.mount.records import Node, Worker
from zmesh._runtime.share.protocol import READ, shown

FILES_MAX = 100_000  # a task that has read or changed more counts as having read or changed all


class Inputs:
    """Watches the tasks of one mount."""

    def __init__(self, supervisor: Supervisor) -> None:
        self._supervisor = supervisor

    async def reading(self, worker: Worker, node: Node) -> None:
        """Handle the opening of a file for reading."""
        task = worker.task
        if node.maker is task or _is_bytecode(node):
            return
        way: Node | None = node  # renaming a directory above a file replaces that too
        while way is not None and not way.is_fixed:
            if len(task.read) < FILES_MAX:
                task.read.add(way.attributes.inode)
            if task.changed and _contains(task.changed, way):
                await self._report(worker, node)
            way = way.parent

    async def changing(self, worker: Worker, node: Node, thread: int, *, empties: bool = False) -> None:
        """Handle a write to a file, or the removal of its name or that of a directory.

        Args:
            empties: Whether nothing remains of its contents.
        """
        task = worker.task
        if node.maker is task or _is_bytecode(node) or thread in worker.repeatable:
            return
        is_open = any(file.flags & READ and file.worker is worker for file in node.files.values())
        if is_open or _contains(task.read, node):
            await self._report(worker, node)
        elif empties and not _contains(task.changed, node):
            node.maker = task
        elif len(task.changed) < FILES_MAX:
            task.changed.add(node.attributes.inode)

    async def _report(self, worker: Worker, node: Node) -> None:
        if worker.task.report is None:
            worker.task.report = self._supervisor.changes_input(worker.pid, shown(node.path()))
        await worker.task.report


def _is_bytecode(node: Node) -> bool:
    """An import replaces outdated bytecode after reading it, which is safe to repeat."""
    return node.parent is not None and node.parent.name == b"__pycache__"


def _contains(inodes: set[int], node: Node) -> bool:
    return node.attributes.inode in inodes or len(inodes) >= FILES_MAX
