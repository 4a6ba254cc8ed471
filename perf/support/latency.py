"""Adds latency to all traffic of one host, on kernels without netem.

The host's address moves to a TAP device. A thread passes its frames to and from a second one, which is bridged to the
host's link, so that link's rate limit and counters still apply.

Source: the kernel's Documentation/networking/tuntap.rst.
"""

import collections
import contextlib
import fcntl
import os
import select
import struct
import threading
import time
from collections.abc import Iterator

from tests.hosts.namespaces import Hosts

_TUNSETIFF, _IFF_TAP, _IFF_NO_PI = 0x400454CA, 0x0002, 0x1000
_FRAME_BYTES_MAX = 2048


@contextlib.contextmanager
def delayed(hosts: Hosts, host: int, seconds: float) -> Iterator[None]:
    """Delay every frame of a host by this time, each way. The host has no network afterwards."""
    with contextlib.ExitStack() as stack:
        with hosts.inside(host):
            near, far = (os.open("/dev/net/tun", os.O_RDWR) for _ in range(2))
        for device, name in ((near, b"near"), (far, b"far")):
            stack.callback(os.close, device)
            fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", name, _IFF_TAP | _IFF_NO_PI))
        for command in (
            "addr flush dev eth0",
            "link add wire up type bridge",
            "link set eth0 master wire",
            "link set far master wire up",
            f"addr add {hosts.address(host)}/24 dev near",
            "link set near up",
        ):
            hosts.run(host, ["ip", *command.split()]).check_returncode()
        stop = threading.Event()
        thread = threading.Thread(target=_forward, args=({near: far, far: near}, seconds, stop), daemon=True)
        thread.start()
        stack.callback(thread.join)
        stack.callback(stop.set)
        yield


def _forward(other_end: dict[int, int], seconds: float, stop: threading.Event) -> None:
    frames: collections.deque[tuple[float, int, bytes]] = collections.deque()  # when each is due, and where
    while not stop.is_set():
        timeout = max(0.0, frames[0][0] - time.monotonic()) if frames else 0.1
        for device in select.select(list(other_end), [], [], timeout)[0]:
            frames.append((time.monotonic() + seconds, other_end[device], os.read(device, _FRAME_BYTES_MAX)))
        while frames and frames[0][0] <= time.monotonic():
            _, device, frame = frames.popleft()
            os.write(device, frame)
