"""The script's changes since a value was stored. session/class_updates.py sends them; merging.py applies them."""

import importlib
import operator
import os
import pickle
from collections.abc import Sequence
from typing import Any

from zmesh._base.digest import blake2b
from zmesh._base.pickling import Call


class ClassUpdate:
    """A pickle of some classes as they are now. zmesh 0.3.0 has the same constructor, but replaces whole classes.

    Attributes:
        problem: Why there is no pickle. It is logged if one of the classes is needed.
        digest: Equal updates have equal digests.
        earlier: The `identities` and `problem` for a worker of 0.3.0.
        content: The pickle and its buffers in one list, then the refs in it, then arguments that only 0.3.0 uses.
    """

    def __init__(self, identities: list[str], problem: str, parts: Sequence[Any] = (), *rest: Any) -> None:
        self.identities, self.problem = self.earlier = identities, problem
        self.content = parts, *rest
        self.digest = os.urandom(16) if len(parts) != 1 else blake2b(parts[0], digest_size=16).digest()
        self.forwarded: Any = None  # the ref under which this process passes the update to its own calls

    def __reduce__(self) -> tuple[Any, ...]:
        # A worker of 0.2.0 lacks this module. It builds an Exception instead, which it ignores.
        package = Call(importlib.import_module, "zmesh._runtime.values")
        create = Call(getattr, Call(getattr, package, "updates", None), "ClassUpdate", Exception)
        parts, *rest = self.content
        arguments = *self.earlier, list(map(pickle.PickleBuffer, parts)), *rest
        return operator.call, (create, *arguments), {"current": (self.identities, self.problem, self.digest)}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.identities, self.problem, self.digest = state["current"]
