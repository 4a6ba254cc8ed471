"""The messages of shared directories; see docs/internals/share.md."""

from typing import Any

from zmesh._wire.ids import NodeID, PeerID
from zmesh._wire.schema import message


@message(180)
class ShareFrame:
    """Node to node: a frame between the two hosts' agents for a job. If it is empty, the sender's agent is gone."""

    job: PeerID
    frame: bytes


@message(190)
class InputChanged:
    """To a task's owner, also by way of nodes: the task changes a shared file that it reads, so do not retry it."""

    owner: PeerID
    worker: PeerID
    seq: int
    path: str


@message(191)
class WritesLost:
    """Node to driver: a worker has exited, or is about to be killed, without completing a shared file."""

    problem: str


@message(192)
class NameWrites:
    """Driver to its node: which shared files are these hosts writing?"""

    request: int
    hosts: list[NodeID]


@message(193)
class WritesNamed:
    """The reply to NameWrites."""

    request: int
    paths: list[str]


@message(199)
class TemporaryFiles:
    """To a worker, ahead of calls: the temporary files on the program's machine. A later version has a higher number.

    `files` says for each path whether it is a directory, and whether it has changed since the program began.
    """

    version: int
    files: dict[str, Any]
