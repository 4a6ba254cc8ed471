"""Holds the current session, so that modules imported by session.py can reach it without an import cycle.

Only session.py assigns the `session` variable.
"""

from typing import TYPE_CHECKING

from zmesh.exceptions import NotRunningError

if TYPE_CHECKING:
    from zmesh._runtime.session.interface import SessionInterface

session: "SessionInterface | None" = None


def require() -> "SessionInterface":
    """Return the session of this process.

    Raises:
        NotRunningError: This process is not connected.
    """
    if session is None:
        raise NotRunningError("zmesh is not running in this process: call zmesh.init()")
    return session
