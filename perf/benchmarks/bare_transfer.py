"""The least that moving an array over ZeroMQ costs. `python -m perf.benchmarks.network --setting fast` prints it.

Two processes without zmesh send 500 MB over loopback in chunks of 1 MiB, into new shared memory as a node does.
"""

import contextlib
import multiprocessing
import os
import time
from collections.abc import Iterator
from multiprocessing.connection import Connection

import zmq

from perf.support.table import markdown, with_spread
from zmesh._runtime.network.bulk_frames import keep_buffers
from zmesh._runtime.network.sealed import KEY_BYTES, Seal
from zmesh._system import memory_file

CHUNK_BYTES, CHUNKS, IN_FLIGHT = 1 << 20, 477, 16
PUBLIC, SECRET = zmq.curve_keypair()
KEY, CIPHERS = os.urandom(KEY_BYTES), ("unencrypted", "AES-GCM", "CURVE")


@contextlib.contextmanager
def dealer(cipher: str, *, is_server: bool) -> Iterator[zmq.Socket[bytes]]:
    """Yield one end of the connection."""
    keep_buffers()
    with zmq.Context() as context, context.socket(zmq.DEALER) as socket:
        if cipher == "CURVE":
            socket.curve_secretkey, socket.curve_publickey = SECRET, PUBLIC
            socket.set(*((zmq.CURVE_SERVER, 1) if is_server else (zmq.CURVE_SERVERKEY, PUBLIC)))
        yield socket


def serve(cipher: str, parent: Connection) -> None:
    """Answer each request with the next chunk."""
    data, seal = memoryview(os.urandom(CHUNK_BYTES) * CHUNKS), Seal(KEY)
    with dealer(cipher, is_server=True) as socket:
        parent.send(socket.bind_to_random_port("tcp://127.0.0.1"))
        for start in range(0, len(data), CHUNK_BYTES):
            socket.recv()
            chunk = data[start : start + CHUNK_BYTES]
            socket.send(seal.seal(b"", chunk) if cipher == "AES-GCM" else chunk, copy=False)
        parent.recv()


def transfer_s(cipher: str) -> float:
    """Return the seconds of one transfer."""
    ours, theirs = multiprocessing.Pipe()
    (server := multiprocessing.get_context("fork").Process(target=serve, args=(cipher, theirs))).start()
    seal, buffer = Seal(KEY), memoryview(bytearray(CHUNK_BYTES))
    with dealer(cipher, is_server=False) as socket, open(memory_file("array"), "wb") as memory:
        socket.connect(f"tcp://127.0.0.1:{ours.recv()}")
        began_s = time.monotonic()
        for index in range(CHUNKS + IN_FLIGHT):
            if index < CHUNKS:
                socket.send(b"")
            if index >= IN_FLIGHT:
                frame = socket.recv(copy=False).buffer
                memory.write(seal.open(b"", frame, buffer) if cipher == "AES-GCM" else frame)
        seconds = time.monotonic() - began_s
    ours.send(None)
    server.join()
    return seconds


def table(rounds: list[list[float]]) -> str:
    """Return the medians, given the seconds of each cipher in each round."""
    cells = [with_spread(list(times)) for times in zip(*rounds, strict=True)]
    rows = [[f"500 MB over bare ZeroMQ, {cipher}, s", cell] for cipher, cell in zip(CIPHERS, cells, strict=True)]
    return markdown([["", "Ideal"], *rows])
