"""Refuses a call that would take the proxy of a standard manager to another host, where it cannot connect.

The error must be raised by the submission. A program that waits for the manager's queue never reads the call's result.
"""

import contextlib
import io
import sys
from typing import Any

from zmesh._api import internal
from zmesh._parallel.actors.locality import is_immutable
from zmesh._runtime.host.machine import is_loopback
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh.actor import ActorHandle
from zmesh.exceptions import SerializationError

_MESSAGE = (
    "a pool's call refers to an object of multiprocessing.Manager(), which serves only its own host. Import Manager "
    "from zmesh.util.multiprocessing instead"
)


def may_exist() -> bool:
    """Return whether this process has proxies of a standard manager. It takes next to no time."""
    managers = sys.modules.get("multiprocessing.managers")
    return managers is not None and any(ids for _, ids in list(managers.BaseProxy._address_to_local.values()))


def check(*values: Any) -> None:
    """Raise SerializationError if the values refer to such a proxy, and the mesh has CPUs on another host."""
    if may_exist() and not all(map(_is_plain, values)) and _has_other_hosts() and has_proxy(values):
        raise SerializationError(_MESSAGE, "proxy")


def _is_plain(value: Any) -> bool:
    return is_immutable(value) or (type(value) is dict and not value)


def _has_other_hosts() -> bool:
    own = internal.node_info().id
    return internal.may_use_other_hosts() and any(cpus and node != own for node, cpus in internal.node_cpus().items())


def has_proxy(value: Any) -> bool:
    """Return whether a value refers to the proxy of a manager that listens on a file or on loopback."""
    from multiprocessing.managers import Token

    from zmesh._base.cloud_pickler import CloudPickler

    found = []

    class Finder(CloudPickler):
        def persistent_id(self, part: Any) -> int | None:
            if type(part) is Token and (not isinstance(part.address, tuple) or is_loopback(part.address[0])):
                found.append(part)
            return 0 if isinstance(part, ObjectRef | ActorHandle) else None

    with contextlib.suppress(Exception):  # the call reports that it cannot be pickled
        Finder(io.BytesIO(), 5, buffer_callback=lambda _: None).dump(value)
    return bool(found)
