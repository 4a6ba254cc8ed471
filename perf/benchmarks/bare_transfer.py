"""The least that moving an array over ZeroMQ costs: `python -m perf.benchmarks.bare_transfer`.

Two processes without zmesh send 500 MB over loopback in chunks of 1 MiB, into new shared memory as a node does.
"""

import argparse
import contextlib
import multiprocessing
import os
import time
from collections.abc import Iterator
from multiprocessing.connection import Connection

import zmq

from perf.support.table import markdown, with_spread
from zmesh._runtime.network.bulk_frames import keep_buffers

CHUNK_BYTES, CHUNKS, IN_FLIGHT = 1 << 20, 477, 16
PUBLIC, SECRET = zmq.curve_keypair()


@contextlib.contextmanager
def dealer(is_encrypted: bool, *, is_server: bool) -> Iterator[zmq.Socket[bytes]]:
    """Yield one end of the connection."""
    keep_buffers()
    with zmq.Context() as context, context.socket(zmq.DEALER) as socket:
        if is_encrypted:
            socket.curve_secretkey, socket.curve_publickey = SECRET, PUBLIC
            socket.set(*((zmq.CURVE_SERVER, 1) if is_server else (zmq.CURVE_SERVERKEY, PUBLIC)))
        yield socket


def serve(is_encrypted: bool, parent: Connection) -> None:
    """Answer each request with the next chunk."""
    data = memoryview(os.urandom(CHUNK_BYTES) * CHUNKS)
    with dealer(is_encrypted, is_server=True) as socket:
        parent.send(socket.bind_to_random_port("tcp://127.0.0.1"))
        for start in range(0, len(data), CHUNK_BYTES):
            socket.recv()
            socket.send(data[start : start + CHUNK_BYTES], copy=False)
        parent.recv()


def transfer_s(is_encrypted: bool) -> float:
    """Return the seconds of one transfer."""
    ours, theirs = multiprocessing.Pipe()
    (server := multiprocessing.get_context("fork").Process(target=serve, args=(is_encrypted, theirs))).start()
    with dealer(is_encrypted, is_server=False) as socket, open(os.memfd_create("array"), "wb") as memory:
        socket.connect(f"tcp://127.0.0.1:{ours.recv()}")
        began_s = time.monotonic()
        for index in range(CHUNKS + IN_FLIGHT):
            if index < CHUNKS:
                socket.send(b"")
            if index >= IN_FLIGHT:
                memory.write(socket.recv(copy=False).buffer)
        seconds = time.monotonic() - began_s
    ours.send(None)
    server.join()
    return seconds


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    rounds = [(transfer_s(False), transfer_s(True)) for _ in range(parser.parse_args().rounds)]
    cells = [with_spread(list(times)) for times in zip(*rounds, strict=True)]
    print(markdown([["", "Unencrypted", "CURVE"], ["500 MB over bare ZeroMQ, s", *cells]]))


if __name__ == "__main__":
    main()
