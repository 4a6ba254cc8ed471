"""What workers write, on its way to the driver: docs/internals/protocol.md, "Output"."""

from typing import Annotated

from zmesh._wire.ids import PeerID
from zmesh._wire.schema import message


@message(12)
class Log:
    """Node to the driver of the job: `worker` wrote to `stream` 1 (stdout) or 2 (stderr).

    `texts`: `[function, bytes]`, each of lines, the last of which may go on in the next. Until it is answered by Shown
    no other comes of this stream.
    """

    worker: PeerID
    pid: int
    stream: int
    texts: list[tuple[str, bytes]]


@message(109)
class Shown:
    """Driver to node: the answer to Log. The user has it, and may get more."""

    worker: PeerID
    stream: Annotated[int, range(1, 3)]


@message(111)
class Flush:
    """Driver to node: send what these workers have written by now. None named: all of the driver's job.

    Answered by Flushed, behind the last Log of it.
    """

    request: int
    workers: list[PeerID]


@message(112)
class Flushed:
    """Node to driver: the answer to Flush.

    If all were asked for, and the node is the driver's own, `nodes` may have workers of the job too.
    """

    request: int
    nodes: list[PeerID]
