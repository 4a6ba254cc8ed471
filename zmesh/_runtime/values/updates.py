"""The script's changes since a value was stored. session/class_updates.py sends them; merging.py applies them."""

import os
import pickle
from collections.abc import Sequence
from typing import Any

from zmesh._base.digest import blake2b


class ClassUpdate:
    """A pickle of some classes as they are now.

    Attributes:
        problem: Why there is no pickle. It is raised if one of the classes is needed.
        parts: The pickle, followed by its buffers.
        refs: The refs in the pickle, which the update keeps alive.
        digest: Equal updates have equal digests. The versions in the pickle cover its buffers.
    """

    def __init__(
        self,
        identities: list[str],
        problem: str,
        parts: Sequence[Any] = (),
        refs: Sequence[Any] = (),
        digest: bytes = b"",
    ) -> None:
        self.identities, self.problem, self.parts, self.refs = identities, problem, parts, refs
        self.digest = digest or (blake2b(parts[0], digest_size=16).digest() if parts else os.urandom(16))
        self.forwarded: Any = None  # the ref under which this process passes the update to its own calls

    def __reduce__(self) -> tuple[Any, ...]:
        parts = list(map(pickle.PickleBuffer, self.parts))
        return ClassUpdate, (self.identities, self.problem, parts, self.refs, self.digest)
