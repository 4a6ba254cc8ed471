"""The node's end of the workers' output pipes, tested with real pipes in one process."""

import contextlib
import os
from time import monotonic
from typing import Any

import pytest

from zmesh._core.effects import FlushOutput, ReadOutput, Send
from zmesh._core.output.lines import mark
from zmesh._core.timers import Timers
from zmesh._runtime.host.poller import Poller
from zmesh._runtime.output.pipes import BATCH_DELAY_S, PIPE_BYTES, Outputs

WORKER = b"worker"
REPLY = Send(b"driver", "flushed")


class Node:
    """A node with one worker, and a program whose acknowledgements the test controls."""

    def __init__(self) -> None:
        self.poller, self.timers = Poller(), Timers()
        self.effects: list[Any] = []
        self.sent: list[Any] = []
        self.function, self.alive = "f", True
        self.outputs = Outputs(self.poller, self.timers, lambda peer: (self.function, b""), self._send, self.effects)
        out, self.stdout = os.pipe2(os.O_NONBLOCK)
        err, self.stderr = os.pipe2(os.O_NONBLOCK)
        self.outputs.open(WORKER, out, err)

    def _send(self, peer: bytes, stream: int, texts: list[Any], tasks: list[bytes]) -> bool:
        assert (peer, len(tasks)) == (WORKER, len(texts))
        self.sent += [(stream, *text) for text in texts]
        return self.alive

    def poll(self) -> list[Any]:
        """Read the ready pipes, and return the output that was forwarded since the last call."""
        self.poller.dispatch(self.poller.wait(0))
        sent, self.sent = self.sent, []
        return sent

    def acknowledge(self, stream: int) -> None:
        """Report that the program has printed a stream's output."""
        self.outputs.resume_reading(ReadOutput(WORKER, stream))
        self.timers.tick(monotonic() + BATCH_DELAY_S)


@pytest.fixture
def node() -> Node:
    return Node()


def test_a_pipe_is_read_again_after_its_output_is_acknowledged(node: Node) -> None:
    os.write(node.stdout, b"one\n")
    assert node.poll() == [(1, "f", b"one\n")]
    os.write(node.stdout, b"two\n")
    os.write(node.stderr, b"other\n")
    assert node.poll() == [(2, "f", b"other\n")]
    node.acknowledge(1)
    assert node.poll() == [(1, "f", b"two\n")]


def test_worker_output_blocks_while_the_driver_is_not_printing_it(node: Node) -> None:
    os.write(node.stdout, b"one\n")
    node.poll()
    with contextlib.suppress(BlockingIOError):
        while True:
            os.write(node.stdout, b"x" * 1023 + b"\n")
            assert node.poll() == []
    node.acknowledge(1)
    ((_, _, text),) = node.poll()
    assert len(text) == PIPE_BYTES


def test_worker_output_never_blocks_after_the_driver_has_exited(node: Node) -> None:
    os.write(node.stdout, b"one\n")
    node.poll()
    node.alive = False
    node.acknowledge(0)
    for _ in range(5):
        os.write(node.stdout, b"x" * (PIPE_BYTES - 1) + b"\n")
        assert len(node.poll()) == 1


def test_the_reply_to_a_flush_follows_all_earlier_output(node: Node) -> None:
    os.write(node.stdout, b"one\ntw")
    node.outputs.flush(FlushOutput([WORKER], REPLY))
    assert (node.sent, node.effects) == ([(1, "f", b"one\n"), (1, "f", b"tw")], [REPLY])
    node.sent.clear()
    node.outputs.flush(FlushOutput([WORKER], REPLY))
    assert node.effects == [REPLY] * 2, "without new output, the reply does not wait for the acknowledgement"
    os.write(node.stdout, b"three")
    node.outputs.flush(FlushOutput([WORKER], REPLY))
    assert (node.sent, node.effects) == ([], [REPLY] * 2)
    node.acknowledge(1)
    assert (node.sent, node.effects) == ([(1, "f", b"three")], [REPLY] * 3)


def test_output_is_attributed_to_the_function_that_was_running_when_it_was_written(node: Node) -> None:
    os.write(node.stdout, b"of f\n" + mark("f", "g") + b"of g\n")
    node.function = "h"
    assert node.poll() == [(1, "f", b"of f\n"), (1, "g", b"of g\n")]
    node.acknowledge(1)
    os.write(node.stdout, b"of h\n")
    assert node.poll() == [(1, "h", b"of h\n")]


def test_the_remaining_output_of_an_exited_worker_is_sent_immediately(node: Node) -> None:
    os.write(node.stderr, b"one\n")
    node.poll()
    os.write(node.stderr, b"boom")
    os.write(node.stdout, b"out")
    node.outputs.flush(FlushOutput([WORKER], REPLY))
    assert node.effects == []
    assert node.outputs.close(WORKER) == "one\nboom"
    assert node.sent == [(1, "f", b"out"), (2, "f", b"boom")]
    assert node.effects == [REPLY]
    node.sent.clear()
    node.acknowledge(2)  # the worker is already gone
    assert node.poll() == []


def test_a_closed_stream_is_no_longer_polled(node: Node) -> None:
    os.close(node.stdout)
    assert node.poll() == []
    assert node.poller.wait(0) == []
