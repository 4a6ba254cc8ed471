"""A real browser for tests and pictures: Chromium without a window, told what to do through a pipe.

Source: https://chromedevtools.github.io/devtools-protocol/ ; `--remote-debugging-pipe` reads messages from descriptor 3
and writes them to 4, each with a zero byte at its end.
"""

import base64
import itertools
import json
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing.connection import wait
from typing import Any

from tests.until import HANGS_S

PROGRAM = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
FLAGS = (
    "--headless", "--remote-debugging-pipe", "--disable-gpu", "--disable-quic", "--disable-sync", "--no-first-run",
    "--disable-background-networking", "--disable-component-update", "--hide-scrollbars", "--force-color-profile=srgb",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",  # nothing may be loaded from elsewhere
)  # fmt: skip


class Browser:
    """One tab. What goes wrong in the page is in `complaints`: exceptions, refused files, errors in the console."""

    def __init__(self, write: int, read: int) -> None:
        self._write, self._read = write, read
        self._numbers = itertools.count(1)
        self._buffer = b""
        self._session = ""
        self.complaints: list[str] = []
        self.loaded: dict[str, int] = {}  # {address: bytes that came over the network}
        self._addresses: dict[str, str] = {}
        target = self.ask("Target.createTarget", url="about:blank")["targetId"]
        self._session = self.ask("Target.attachToTarget", targetId=target, flatten=True)["sessionId"]
        for domain in ("Page", "Runtime", "Log", "Network"):
            self.ask(f"{domain}.enable")

    def ask(self, method: str, **parameters: Any) -> dict[str, Any]:
        """Give an order and wait for its answer."""
        number = next(self._numbers)
        order: dict[str, Any] = {"id": number, "method": method, "params": parameters}
        if self._session:
            order["sessionId"] = self._session
        os.write(self._write, json.dumps(order).encode() + b"\0")
        deadline = time.monotonic() + HANGS_S
        while True:
            message = self._next(deadline)
            if message.get("id") == number:
                assert "error" not in message, f"{method}: {message['error']}"
                result: dict[str, Any] = message["result"]
                return result
            self._note(message.get("method", ""), message.get("params", {}))

    def _next(self, deadline: float) -> dict[str, Any]:
        while b"\0" not in self._buffer:
            assert wait([self._read], max(0.0, deadline - time.monotonic())), "the browser hangs"
            chunk = os.read(self._read, 1 << 20)
            assert chunk, "the browser has ended"
            self._buffer += chunk
        text, _, self._buffer = self._buffer.partition(b"\0")
        message: dict[str, Any] = json.loads(text)
        return message

    def _note(self, event: str, told: dict[str, Any]) -> None:
        if event == "Runtime.exceptionThrown":
            details = told["exceptionDetails"]
            self.complaints.append(details.get("exception", {}).get("description") or details["text"])
        elif event == "Log.entryAdded" and told["entry"]["level"] == "error":
            self.complaints.append(f"{told['entry']['text']} {told['entry'].get('url', '')}")
        elif event == "Runtime.consoleAPICalled" and told["type"] in ("error", "warning"):
            self.complaints.append(" ".join(str(one.get("value", one.get("description"))) for one in told["args"]))
        elif event == "Network.requestWillBeSent":
            self._addresses[told["requestId"]] = told["request"]["url"]
        elif event == "Network.loadingFinished":
            address = self._addresses.get(told["requestId"], "")
            self.loaded[address] = self.loaded.get(address, 0) + int(told["encodedDataLength"])

    def look(self, width: int = 1280, height: int = 800, *, dark: bool = False, scale: float = 1.0) -> None:
        """Set the size of the window, and the theme."""
        size = {"width": width, "height": height, "deviceScaleFactor": scale, "mobile": False}
        self.ask("Emulation.setDeviceMetricsOverride", **size)
        features = [
            {"name": "prefers-color-scheme", "value": "dark" if dark else "light"},
            {"name": "prefers-reduced-motion", "value": "reduce"},
        ]
        self.ask("Emulation.setEmulatedMedia", features=features)

    def open(self, address: str) -> None:
        """Load a page."""
        answer = self.ask("Page.navigate", url=address)
        assert "errorText" not in answer, answer["errorText"]

    def run(self, script: str) -> Any:
        """Return the value of an expression in the page; promises are waited for."""
        answer = self.ask("Runtime.evaluate", expression=script, awaitPromise=True, returnByValue=True)
        assert "exceptionDetails" not in answer, answer["exceptionDetails"]
        return answer["result"].get("value")

    def text(self) -> str:
        """Return what a reader sees."""
        return str(self.run("document.body ? document.body.innerText : ''"))

    def until(self, words: str) -> None:
        """Wait until these words are on the page."""
        deadline = time.monotonic() + HANGS_S
        while words not in self.text():
            assert time.monotonic() < deadline, f"{words!r} is not in {self.text()!r}; {self.complaints}"
            time.sleep(0.05)

    def gone(self, words: str) -> None:
        """Wait until these words are no longer on a page that shows something."""
        deadline = time.monotonic() + HANGS_S
        while not self.run("document.querySelector('main')?.children.length") or words in self.text():
            assert time.monotonic() < deadline, f"{words!r} stays; {self.complaints}"
            time.sleep(0.05)

    def press(self, *keys: str) -> None:
        """Press keys, by the names that the web gives them: "Tab", "Enter", "a"."""
        codes = {"Tab": 9, "Enter": 13, "ArrowUp": 38, "ArrowDown": 40, "ArrowLeft": 37, "ArrowRight": 39}
        for key in keys:
            text = {"Enter": "\r"}.get(key, key if len(key) == 1 else "")
            told = {"key": key, "code": key, "windowsVirtualKeyCode": codes.get(key, ord(key[0].upper())), "text": text}
            self.ask("Input.dispatchKeyEvent", type="keyDown", **told)
            self.ask("Input.dispatchKeyEvent", type="keyUp", **told)

    def picture(self, path: str, *, whole: bool = False, clip: dict[str, float] | None = None) -> None:
        """Write what is seen, or the whole page, as PNG."""
        given: dict[str, Any] = {"format": "png", "captureBeyondViewport": whole}
        if whole or clip:
            width, height = self.run("[innerWidth, document.documentElement.scrollHeight]")
            given["clip"] = {"x": 0, "y": 0, "width": width, "height": height, "scale": 1} | (clip or {})
        with open(path, "wb") as file:
            file.write(base64.b64decode(self.ask("Page.captureScreenshot", **given)["data"]))


@contextmanager
def browser() -> Iterator[Browser]:
    """Start a browser that ends with the block."""
    assert PROGRAM, "there is no Chromium: apt-get install chromium"
    to_read, to_write = os.pipe()
    from_read, from_write = os.pipe()
    flags = [*FLAGS, *(["--no-sandbox"] if os.geteuid() == 0 else [])]
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as home:
        # The shell gives the pipes the numbers that the browser expects.
        order = f'exec "$@" 3<&{to_read} 4>&{from_write}'
        process = subprocess.Popen(
            ["bash", "-c", order, "browser", PROGRAM, *flags, f"--user-data-dir={home}"],
            pass_fds=(to_read, from_write),
            stderr=subprocess.DEVNULL,
        )
        os.close(to_read)
        os.close(from_write)
        try:
            yield Browser(to_write, from_read)
        finally:
            process.terminate()
            process.wait()
            os.close(to_write)
            os.close(from_read)
