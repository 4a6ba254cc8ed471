"""Waits at the start of a program until it is known which hosts can see its shared directories."""

import time

from zmesh._core.scheduling.remote_nodes import UNDECIDED
from zmesh._options.limits import SHARE_VARIABLE
from zmesh._runtime.session.session import Session
from zmesh._wire.messages.nodes import LIVE_STATES
from zmesh.exceptions import ConfigError

DECISION_TIMEOUT_S = 5.0  # a host that takes longer joins in later
POLL_S = 0.02


def await_hosts(session: Session) -> None:
    """Raise ConfigError if the mesh has hosts, but none that can work for this program."""
    deadline = time.monotonic() + DECISION_TIMEOUT_S
    while UNDECIDED in (left_out := (status := session.status(brief=True)).get("left_out", {})).values():
        if time.monotonic() > deadline:
            return
        time.sleep(POLL_S)
    hosts = [member for member in status["members"] if member["total"].get("CPU") and member["state"] in LIVE_STATES]
    if hosts and all(host["node"] in left_out for host in hosts):
        raise ConfigError(
            f"no host can see the shared directories. On {hosts[0]['host']}, {left_out[hosts[0]['node']]}. "
            f"Without {SHARE_VARIABLE}, hosts get a copy of the program's directory"
        )
