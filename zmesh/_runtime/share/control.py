"""The messages between an agent and its own node. Each is a JSON list: a name, a number, and arguments.

A message with a number other than 0 is a request, and gets the message ["reply", number, value].
"""

import itertools
import json
from collections.abc import Callable
from typing import Any

from zmesh._runtime.share.channel import CONTROL


class Control:
    """One end of these messages."""

    def __init__(self, send: Callable[[bytes, bytes], None]) -> None:
        self._send = send
        self._numbers = itertools.count(1)
        self._callbacks: dict[int, Callable[[Any], None]] = {}

    def notify(self, name: str, *arguments: Any) -> None:
        """Send a message that gets no reply."""
        self._send(CONTROL, json.dumps([name, 0, *arguments]).encode())

    def ask(self, name: str, *arguments: Any, then: Callable[[Any], None]) -> None:
        """Send a request. `then` gets the reply, or None if the other end has gone."""
        number = next(self._numbers)
        self._callbacks[number] = then
        self._send(CONTROL, json.dumps([name, number, *arguments]).encode())

    def reply(self, number: int, value: Any = None) -> None:
        """Reply to a message, if it is a request."""
        if number:
            self._send(CONTROL, json.dumps(["reply", number, value]).encode())

    def receive(self, frame: bytes, handle: Callable[[str, int, list[Any]], None]) -> None:
        """Pass a reply to its callback, and the name, number and arguments of any other message to `handle`."""
        name, number, *arguments = json.loads(frame)
        if name == "reply":
            self._callbacks.pop(number)(*arguments)
        else:
            handle(name, number, arguments)

    def close(self) -> None:
        """End all requests."""
        while self._callbacks:
            self._callbacks.popitem()[1](None)
