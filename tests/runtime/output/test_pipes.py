"""The node's end of the pipes that workers write into, with true pipes and nobody else."""

import contextlib
import os
from time import monotonic
from typing import Any

import pytest

from zmesh._core.effects import FlushOutput, ReadOutput, Send
from zmesh._core.output.lines import mark
from zmesh._core.timers import Timers
from zmesh._runtime.host.poller import Poller
from zmesh._runtime.output.pipes import PIPE_BYTES, REST_S, Outputs

W = b"worker"
ANSWER = Send(b"driver", "flushed")


class Node:
    """A node that has one worker, and a program that shows what it is sent when it is told to."""

    def __init__(self) -> None:
        self.watch, self.timers = Poller(), Timers()
        self.effects: list[Any] = []
        self.sent: list[Any] = []
        self.function, self.alive = "f", True
        self.outputs = Outputs(self.watch, self.timers, lambda peer: self.function, self._wrote, self.effects)
        out, self.stdout = os.pipe2(os.O_NONBLOCK)
        err, self.stderr = os.pipe2(os.O_NONBLOCK)
        self.outputs.open(W, out, err)

    def _wrote(self, peer: bytes, stream: int, texts: list[Any]) -> bool:
        assert peer == W
        self.sent += [(stream, *text) for text in texts]
        return self.alive

    def look(self) -> list[Any]:
        """Read what may be read; returns and forgets what was sent on."""
        self.watch.dispatch(self.watch.wait(0))
        sent, self.sent = self.sent, []
        return sent

    def show(self, stream: int) -> None:
        """The user has read what was sent of a stream."""
        self.outputs.read_on(ReadOutput(W, stream))
        self.timers.tick(monotonic() + REST_S)


@pytest.fixture
def node() -> Node:
    return Node()


def test_a_pipe_is_read_again_when_its_text_was_shown(node: Node) -> None:
    os.write(node.stdout, b"one\n")
    assert node.look() == [(1, "f", b"one\n")]
    os.write(node.stdout, b"two\n")
    os.write(node.stderr, b"other\n")
    assert node.look() == [(2, "f", b"other\n")]
    node.show(1)
    assert node.look() == [(1, "f", b"two\n")]


def test_who_writes_to_a_program_that_shows_nothing_waits(node: Node) -> None:
    os.write(node.stdout, b"one\n")
    node.look()
    with contextlib.suppress(BlockingIOError):
        while True:
            os.write(node.stdout, b"x" * 1023 + b"\n")
            assert node.look() == []
    node.show(1)
    ((_, _, text),) = node.look()
    assert len(text) == PIPE_BYTES


def test_without_a_program_everything_is_read_and_nobody_waits(node: Node) -> None:
    os.write(node.stdout, b"one\n")
    node.look()
    node.alive = False
    node.show(0)
    for _ in range(5):
        os.write(node.stdout, b"x" * (PIPE_BYTES - 1) + b"\n")
        assert len(node.look()) == 1


def test_a_flush_is_answered_behind_all_that_was_written(node: Node) -> None:
    os.write(node.stdout, b"one\ntw")
    node.outputs.flush(FlushOutput([W], ANSWER))
    assert (node.sent, node.effects) == ([(1, "f", b"one\n"), (1, "f", b"tw")], [ANSWER])
    node.sent.clear()
    node.outputs.flush(FlushOutput([W], ANSWER))
    assert node.effects == [ANSWER] * 2, "there is nothing more, so nobody need wait for what is under way"
    os.write(node.stdout, b"three")
    node.outputs.flush(FlushOutput([W], ANSWER))
    assert (node.sent, node.effects) == ([], [ANSWER] * 2)
    node.show(1)
    assert (node.sent, node.effects) == ([(1, "f", b"three")], [ANSWER] * 3)


def test_text_belongs_to_the_function_that_ran_unless_the_pipe_says_otherwise(node: Node) -> None:
    os.write(node.stdout, b"of f\n" + mark("f", "g") + b"of g\n")
    node.function = "h"
    assert node.look() == [(1, "f", b"of f\n"), (1, "g", b"of g\n")]
    node.show(1)
    os.write(node.stdout, b"of h\n")
    assert node.look() == [(1, "h", b"of h\n")]


def test_the_last_words_of_a_worker_are_sent_at_once(node: Node) -> None:
    os.write(node.stderr, b"one\n")
    node.look()
    os.write(node.stderr, b"boom")
    os.write(node.stdout, b"out")
    node.outputs.flush(FlushOutput([W], ANSWER))
    assert node.effects == []
    assert node.outputs.close(W) == "one\nboom"
    assert node.sent == [(1, "f", b"out"), (2, "f", b"boom")]
    assert node.effects == [ANSWER]
    node.sent.clear()
    node.show(2)  # nobody is there any more
    assert node.look() == []


def test_a_stream_that_was_closed_wakes_nobody(node: Node) -> None:
    os.close(node.stdout)
    assert node.look() == []
    assert node.watch.wait(0) == []
