"""The messages of shared directories; see docs/internals/share.md."""

from typing import Any

from zmesh._wire.ids import PeerID
from zmesh._wire.schema import message


@message(180)
class ShareFrame:
    """Node to node: a frame between the two hosts' agents for a job. If it is empty, the sender's agent is gone."""

    job: PeerID
    frame: bytes


@message(181)
class CheckShare:
    """Node to a node that has not announced that it can mount: could its workers see this job's directories anyway?"""

    job: PeerID
    config: dict[str, Any]


@message(182)
class ShareChecked:
    """The reply to CheckShare. `problem` is empty if they could."""

    job: PeerID
    problem: str
