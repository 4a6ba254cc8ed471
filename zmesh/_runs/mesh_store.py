"""A store for torch.distributed whose traffic goes through the mesh. Importing this imports torch."""

from collections.abc import Sequence
from datetime import timedelta
from typing import Any

from torch import distributed

from zmesh._api import functions as api
from zmesh.exceptions import MeshError


class MeshStore(distributed.Store):  # type: ignore[misc]  # torch may be absent, and is Any
    """The client of a `KeyValues` actor. Keep a reference to it: that of a process group does not keep it alive."""

    def __init__(self, actor: Any, timeout: timedelta) -> None:
        super().__init__()
        self._actor = actor
        self.set_timeout(timeout)

    def set(self, key: str, value: str | bytes) -> None:
        """Set a key."""
        self._call("set", key, _to_bytes(value))

    def get(self, key: str) -> bytes:
        """Wait for a key, and return its value."""
        return self._wait([key], self.timeout)[0]

    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:
        """Wait for some keys."""
        self._wait(keys, timeout or self.timeout)

    def check(self, keys: Sequence[str]) -> bool:
        """Return whether all these keys are set."""
        return self._call("get", keys, 0) is not None

    def add(self, key: str, amount: int) -> int:
        """Add to a counter, and return its new value."""
        return int(self._call("add", key, amount))

    def compare_set(self, key: str, expected: str | bytes, desired: str | bytes) -> bytes:
        """Set a key if it has the expected value. Return its value."""
        return bytes(self._call("compare_set", key, _to_bytes(expected), _to_bytes(desired)))

    def delete_key(self, key: str) -> bool:
        """Delete a key, and return whether it existed."""
        return bool(self._call("delete_key", key))

    def num_keys(self) -> int:
        """Return the number of keys."""
        return int(self._call("num_keys"))

    deleteKey, getNumKeys = delete_key, num_keys

    def clone(self) -> "MeshStore":
        """Return a store that another thread can use, which this one is."""
        return self

    def _wait(self, keys: Sequence[str], timeout: timedelta) -> list[bytes]:
        values: list[bytes] | None = self._call("get", keys, timeout.total_seconds())
        if values is None:
            raise distributed.DistStoreError(f"no rank has set {', '.join(keys)} within {timeout.total_seconds():g} s")
        return values

    def _call(self, method: str, *arguments: Any) -> Any:
        try:
            return api.get(getattr(self._actor, method).remote(*arguments))
        except MeshError as error:
            raise distributed.DistStoreError(f"the store of rank 0 is lost: {error}") from error


def _to_bytes(value: str | bytes) -> bytes:
    return value.encode() if isinstance(value, str) else value
