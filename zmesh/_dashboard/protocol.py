"""The dashboard's HTTP protocol: uvicorn's, with limits for clients that have not yet presented a token."""

import asyncio
from typing import Any

from uvicorn.protocols.http.h11_impl import H11Protocol

HEADER_BYTES_MAX = 64 << 10
HEADER_TIMEOUT_S = 10.0


class LimitedProtocol(H11Protocol):
    """Closes a connection that does not send its headers in time. Unlike httptools, h11 also limits their size."""

    _deadline: asyncio.TimerHandle

    def connection_made(self, transport: Any) -> None:
        """Start the timeout of the first request."""
        super().connection_made(transport)
        self._deadline = self.loop.call_later(HEADER_TIMEOUT_S, self._close_unless_responding)

    def on_response_complete(self) -> None:
        """Start the timeout of the next request. A single byte would cancel uvicorn's keep-alive timeout."""
        self._deadline.cancel()
        self._deadline = self.loop.call_later(HEADER_TIMEOUT_S, self._close_unless_responding)
        super().on_response_complete()

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the timeout."""
        self._deadline.cancel()
        super().connection_lost(exc)

    def _close_unless_responding(self) -> None:
        if self.cycle is None or self.cycle.response_complete:
            self.transport.close()
