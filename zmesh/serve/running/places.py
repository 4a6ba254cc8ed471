"""The places of a replica: so many requests run at once, the others wait in their order."""

import asyncio
import math
from collections.abc import Callable

from zmesh.serve.exceptions import ElsewhereError


class Places:
    """An asynchronous context manager around a request. Event loop only.

    Args:
        number: of requests that run at once.

    Attributes:
        free: the number of requests more that could run now; below 0 if some wait.
    """

    def __init__(self, number: int) -> None:
        self.free = number
        self._listeners: list[Callable[[], None]] = []
        self._heard_max = -1.0
        self._number = number
        self._waiting: dict[asyncio.Future[None], bool] = {}  # {who waits: whether it may run on another host}

    @property
    def ongoing(self) -> int:
        """The number of requests that run or wait."""
        return self._number - self.free

    def listen(self, listener: Callable[[], None], free_max: float = math.inf) -> None:
        """Call a function after each change that leaves at most `free_max` places free, and perhaps after others."""
        self._listeners.append(listener)
        self._heard_max = max(self._heard_max, free_max)

    def take_nowait(self) -> bool:
        """Take a place if one is free, and return whether that was so."""
        if self.free <= 0:
            return False
        self.free -= 1
        if self.free <= self._heard_max:
            self._tell()
        return True

    async def take(self, *, may_leave: bool = False) -> None:
        """Wait for a place.

        Raises:
            ElsewhereError: the request `may_leave`, and should run on another host.
        """
        self._change(1)
        if self.free < 0:
            turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._waiting[turn] = may_leave
            try:
                await turn
            except ElsewhereError:
                self._change(-1)
                raise
            except BaseException:
                if turn.cancelled():
                    self._waiting.pop(turn, None)
                    self._change(-1)
                else:  # its turn had come
                    self.leave()
                raise

    def leave(self) -> None:
        """Give a place to the next that waits."""
        while self._waiting:
            turn = next(iter(self._waiting))
            del self._waiting[turn]
            if not turn.done():
                turn.set_result(None)
                break
        self.free += 1
        if self.free <= self._heard_max:
            self._tell()

    def send_away(self, number: int) -> None:
        """Let so many of the requests that wait run on another host, those that came first."""
        leaving = [turn for turn, may_leave in self._waiting.items() if may_leave and not turn.done()]
        for turn in leaving[:number]:
            del self._waiting[turn]
            turn.set_exception(ElsewhereError())

    async def __aenter__(self) -> None:
        await self.take()

    async def __aexit__(self, *exc: object) -> None:
        self.leave()

    def _change(self, by: int) -> None:
        self.free -= by
        self._tell()

    def _tell(self) -> None:
        for listener in self._listeners:
            listener()
