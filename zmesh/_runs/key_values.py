"""The actor behind `MeshStore`. It does not import torch."""

import asyncio
from collections.abc import Sequence
from typing import Any

from zmesh._base.own_work import own_work
from zmesh.remote_function import remote


@own_work
class KeyValues:
    """The table in which ranks publish their addresses. The methods are those of `torch.distributed.Store`."""

    def __init__(self) -> None:
        self._values: dict[str, bytes] = {}
        self._changed = asyncio.Condition()

    async def set(self, key: str, value: bytes) -> None:
        """Set a key, and wake those who wait for it."""
        self._values[key] = value
        async with self._changed:
            self._changed.notify_all()

    async def get(self, keys: Sequence[str], timeout_s: float) -> list[bytes] | None:
        """Wait for some keys. Return their values, or None after the timeout."""
        try:
            async with asyncio.timeout(timeout_s), self._changed:
                await self._changed.wait_for(lambda: all(key in self._values for key in keys))
        except TimeoutError:
            return None
        return [self._values[key] for key in keys]

    async def add(self, key: str, amount: int) -> int:
        """Add to a counter, and return its new value."""
        total = int(self._values.get(key, 0)) + amount
        await self.set(key, b"%d" % total)
        return total

    async def compare_set(self, key: str, expected: bytes, desired: bytes) -> bytes:
        """Set a key if it has the expected value, where b"" stands for none. Return its value."""
        if self._values.get(key, b"") != expected:
            return self._values.get(key, expected)
        await self.set(key, desired)
        return desired

    async def delete_key(self, key: str) -> bool:
        """Delete a key, and return whether it existed."""
        return self._values.pop(key, None) is not None

    async def num_keys(self) -> int:
        """Return the number of keys."""
        return len(self._values)


def start() -> Any:
    """Create the actor, which lives as long as this process, and return its handle."""
    actor_class: Any = remote(KeyValues)
    return actor_class.options(num_cpus=0, max_concurrency=1_000_000, scheduling_strategy="DEFAULT").remote()
