"""Monitors of ZeroMQ sockets."""

import subprocess
import sys

import zmq

from zmesh._runtime.network.monitors import open_monitor

UNDER_SIGNALS = """
import signal, zmq
from zmesh._runtime.network.monitors import open_monitor

signal.signal(signal.SIGALRM, lambda *_: None)
signal.setitimer(signal.ITIMER_REAL, 1e-4, 1e-4)
with zmq.Context() as context:
    context.max_sockets = 4000
    for _ in range(1000):
        with context.socket(zmq.DEALER) as socket, open_monitor(socket, zmq.EVENT_CLOSED):
            socket.disable_monitor()
    signal.setitimer(signal.ITIMER_REAL, 0)
"""


def test_opening_a_zmq_socket_monitor_tolerates_signals():
    done = subprocess.run([sys.executable, "-c", UNDER_SIGNALS], capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")


def test_zmq_monitor_address_is_unique_even_if_a_file_descriptor_is_reused():
    with zmq.Context() as context, context.socket(zmq.DEALER) as socket, context.socket(zmq.PAIR) as earlier:
        earlier.bind(f"inproc://monitor.s-{socket.FD}")  # the address that pyzmq would choose
        with open_monitor(socket, zmq.EVENT_LISTENING) as monitor:
            socket.bind("tcp://127.0.0.1:*")
            assert monitor.poll(60_000)
            socket.disable_monitor()
