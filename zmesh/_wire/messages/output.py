"""Forwarding the output of workers to the driver; see _core/output/."""

from typing import Annotated

from zmesh._wire.ids import PeerID
from zmesh._wire.schema import message


@message(12)
class Log:
    """Node to the job's driver: a worker has printed output. `stream` is 1 for stdout and 2 for stderr.

    Each item of `texts` is `[function, bytes]`. The last line of one item may continue in the next item. The node sends
    no further Log for this stream until the driver has replied with Shown.
    """

    worker: PeerID
    pid: int
    stream: int
    texts: list[tuple[str, bytes]]


@message(109)
class Shown:
    """Driver to node: the reply to Log. The output was printed, and more may follow."""

    worker: PeerID
    stream: Annotated[int, range(1, 3)]


@message(111)
class Flush:
    """Driver to node: send the pending output of these workers. An empty list selects all workers of the job.

    Flushed follows the last Log.
    """

    request: int
    workers: list[PeerID]


@message(112)
class Flushed:
    """Node to driver: the reply to Flush.

    If the driver asked its own node for all workers, `nodes` lists other nodes that may have workers of the job.
    """

    request: int
    nodes: list[PeerID]


@message(162)
class Warned:
    """Worker to its node and callers, which pass it on: a warning for `driver` to log, once per `name` and `key`."""

    driver: PeerID
    name: str
    text: str
    key: str
