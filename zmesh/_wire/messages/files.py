"""What workers tell and ask about a program's files; see docs/internals/share.md."""

from zmesh._wire.schema import message


@message(150)
class JobFiles:
    """Worker to its node: it runs a submitted command, whose files are in this directory."""

    path: bytes


@message(181)
class FilesRequest:
    """Worker to its driver. `data` is JSON, and `request` is 0 if no reply is wanted.

    "joined": it works for the program, on another host, so wait for it at exit.
    "marker": create the empty S3 object at this URL for a moment.
    "snapshot": pack these [working directory, shared directories].
    "working_dir": pack this one, which is otherwise used live.
    "compare": which of these paths differ from their state in a snapshot?
    """

    request: int
    kind: str
    data: bytes


@message(182)
class FilesReply:
    """The reply to a FilesRequest, in JSON, unless there is an error."""

    request: int
    data: bytes
    error: str = ""
