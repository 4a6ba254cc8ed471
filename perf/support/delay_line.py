"""Delays all packets of one of the hosts of `tests.hosts.namespaces`, on kernels without netem. Source: tuntap.rst."""

import collections
import contextlib
import fcntl
import os
import select
import struct
import subprocess
import sys
import time
from collections.abc import Iterator

from tests.hosts.namespaces import Hosts

_SET_INTERFACE, _SET_OFFLOAD = 0x400454CA, 0x400454D0
_FLAGS = 0x0002 | 0x1000 | 0x4000  # Ethernet frames, with no header but that for offloading
_OFFLOADS = 0x01 | 0x02  # checksums and segmentation, so that one read takes up to 64 KiB


@contextlib.contextmanager
def before(hosts: Hosts, host: int, delay_s: float) -> Iterator[None]:
    """Put a delay in each direction between a host and the switch."""
    switch = hosts._netns(None)
    command = ["ip", "netns", "exec", switch, sys.executable, "-m", __name__, str(delay_s)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline()
            steps = ["link add outside type bridge", "link set outside up", f"link set p{host} master outside"]
            steps += [
                "link set far master outside txqueuelen 10000 up",
                "link set near master switch txqueuelen 10000 up",
            ]
            subprocess.run(["ip", "-n", switch, "-batch", "-"], input="\n".join(steps).encode(), check=True)
            yield
        finally:
            process.kill()


def _carry(delay_s: float) -> None:
    ends = [os.open("/dev/net/tun", os.O_RDWR) for _ in range(2)]
    for end, name in zip(ends, (b"near", b"far"), strict=True):
        fcntl.ioctl(end, _SET_INTERFACE, struct.pack("16sH", name, _FLAGS))
        fcntl.ioctl(end, _SET_OFFLOAD, _OFFLOADS)
    print(flush=True)
    queue: collections.deque[tuple[float, int, bytes]] = collections.deque()
    while True:
        for end in select.select(ends, [], [], max(0, queue[0][0] - time.monotonic()) if queue else None)[0]:
            queue.append((time.monotonic() + delay_s, sum(ends) - end, os.read(end, 1 << 17)))
        while queue and queue[0][0] <= time.monotonic():
            with contextlib.suppress(OSError):  # the other end is not up yet
                os.write(*queue.popleft()[1:])


if __name__ == "__main__":
    _carry(float(sys.argv[1]))
