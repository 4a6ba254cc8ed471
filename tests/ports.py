"""Ports for what tests bind themselves, also while other tests, and their nodes, run beside them."""

import atexit

from zmesh._runtime.host.machine import _claims, _try_claim

_ports = iter(range(21_000, 26_000, 10))  # nodes and the kernel give out others


def free_ports() -> int:
    """Return the first of three free ports in a row, which no other test is given while this process lives."""
    return next(port for port in _ports if _try_claim("127.0.0.1", port))


@atexit.register
def _release() -> None:
    for claim in _claims:
        claim.close()
