"""Packs a detached actor's creation request with the objects that it needs. Unpickles no user code."""

import pickle
from typing import Any

from zmesh._options.environments import packages_in
from zmesh._runtime.session.detached import ORDER_BYTES_MAX, ActorRequest
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh._runtime.session.session import Session
from zmesh._wire.messages import INLINE, STORED
from zmesh.exceptions import ConfigError

NESTED_TIMEOUT_S = 1.0  # how long to wait for the values of nested refs; those still pending are not copied

Refs = list[ObjectRef[Any]]


def pack(session: Session, request: ActorRequest, deps: Refs, held: Refs) -> tuple[bytes, list[bytes]]:
    """Return a package with the arguments of `Owner.make`, and the IDs of the objects that its holders must pin.

    The holders also pin the objects that were copied into the package. A copied value may contain further refs, which
    stay valid only as long as the original object exists.

    Raises:
        MeshError: The arguments and files are too large, or lost.
    """
    file_ids = [package[1] for package in packages_in(request.spec["options"])]
    required = {ref.binary(): ref._entry for ref in (*deps, *(ref for ref in held if ref.binary() in file_ids))}
    nested = {ref.binary(): ref._entry for ref in held if ref.binary() not in required}
    for entries, timeout in (required, None), (nested, NESTED_TIMEOUT_S):
        if entries:
            session.wait(list(entries.values()), len(entries), timeout)
    values, remaining_bytes = {}, ORDER_BYTES_MAX
    for oid, entry in (required | nested).items():
        size = entry.value[1] if entry.status == STORED else len(entry.value) if entry.status == INLINE else 0
        if oid in required and size > remaining_bytes:
            raise ConfigError(f"its arguments and files are larger than {ORDER_BYTES_MAX >> 20} MiB")
        if oid in required or 0 < size <= remaining_bytes:  # an actor handle has no value
            values[oid] = session.values.export(entry)
            remaining_bytes -= size
    package = pickle.dumps((pickle.dumps(request), [ref.binary() for ref in deps], values))
    return package, [oid for oid in required | nested if oid not in file_ids]


def unpack(session: Session, package: bytes) -> tuple[ActorRequest, Refs, Refs]:
    """Store the objects of a package on this host, and return the arguments for `Owner.make`."""
    request, deps, values = pickle.loads(package)
    refs = {oid: session.values.restore(*value) for oid, value in values.items()}
    # A pickled ref contains its ID literally. IDs are random and of one length, so they can be replaced in place, even
    # within the pickles of the class and its arguments.
    for oid, ref in refs.items():
        request = request.replace(oid, ref.binary())
    return pickle.loads(request), [refs[oid] for oid in deps], list(refs.values())
