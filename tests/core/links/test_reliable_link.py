"""Reliable links deliver frames once and in order, despite loss, disconnections and duplicates."""

import random
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zmesh._core import effects as fx
from zmesh._core.links import reliable_link as links
from zmesh._core.links.detours import Detours
from zmesh._core.links.reliable_link import Links
from zmesh._core.timers import Timers

A, B = b"a" * 8, b"b" * 8
FROM, TO = A + b"client..", B + b"worker.."


class Side:
    def __init__(self) -> None:
        self.effects: list[Any] = []
        self.timers = Timers()
        self.links = Links(self.effects, self.timers)
        self.got: list[bytes] = []
        self.ended = 0


class Pair:
    """Two nodes and the network between them, which drops each message with probability `loss`."""

    def __init__(self, seed: int = 0, loss: float = 0.0) -> None:
        self.rng = random.Random(seed)
        self.loss = loss
        self.now = 0.0
        self.sides = {A: Side(), B: Side()}
        self.wire: list[tuple[bytes, bytes, Any]] = []
        self.posted = 0

    def settle(self, seconds: float = 60.0) -> None:
        """Let time pass until nothing is on the wire and no timer is due within `seconds`."""
        end = self.now + seconds
        while True:
            for me, side in self.sides.items():
                taken, side.effects[:] = side.effects[:], []
                for effect in taken:
                    self._carry_out(me, side, effect)
            if self.wire:
                me, other, effect = self.wire.pop(0)
                if self.rng.random() >= self.loss:
                    self._deliver(me, self.sides[other], effect)
                continue
            deadlines = [d for side in self.sides.values() if (d := side.timers.next_deadline()) is not None]
            for side in self.sides.values():
                side.links.check()
            if not deadlines or min(deadlines) > end:
                return
            self.now = max(self.now, min(deadlines))
            for side in self.sides.values():
                side.timers.tick(self.now)

    def _carry_out(self, me: bytes, side: Side, effect: Any) -> None:
        match effect:
            case fx.Post() | fx.PostAck():
                self.posted += isinstance(effect, fx.Post)
                self.wire.append((me, effect.node, effect))
            case fx.Relay():
                assert (effect.source, effect.to) in ((FROM, TO), (TO, FROM))
                side.got.append(effect.frame)
            case fx.LinkEnded():
                side.ended += 1

    def _deliver(self, sender: bytes, side: Side, e: Any) -> None:
        if isinstance(e, fx.Post):
            side.links.receive(sender, e.epoch, e.seq, e.ack, e.more, e.source, e.to, e.frame, self.now)
        else:
            side.links.acknowledged(sender, e.epoch, e.ack, e.missing, self.now)

    def send(self, frame: bytes, back: bool = False) -> None:
        if back:
            self.sides[B].links.send(A, TO, FROM, frame, self.now)
        else:
            self.sides[A].links.send(B, FROM, TO, frame, self.now)

    def cut(self) -> None:
        """Lose what is on the wire, and connect again, both ways."""
        for side in self.sides.values():
            side.effects[:] = [e for e in side.effects if not isinstance(e, fx.Post | fx.PostAck)]
        self.wire.clear()
        self.sides[A].links.reconnected(B, self.now)
        self.sides[B].links.reconnected(A, self.now)


def frames(count: int) -> list[bytes]:
    return [b"%d" % index for index in range(count)]


def test_frames_from_a_joining_node_are_delivered_once_the_receiver_discovers_it() -> None:
    """A joining node may send before the receiver has learned of it."""
    pair = Pair()
    known: list[bytes] = []
    pair.sides[B].links = Links(pair.sides[B].effects, pair.sides[B].timers, known=known.__contains__)
    pair.send(b"first")
    pair.send(b"second")
    pair.settle(0.1)
    assert pair.sides[B].got == []
    known.append(A)
    pair.sides[B].links.came_back(A)
    pair.settle(0.1)
    assert pair.sides[B].got == [b"first", b"second"], "asked for at once"


def test_lossless_link_delivers_frames_in_order_without_retransmission() -> None:
    pair = Pair()
    for frame in frames(50):
        pair.send(frame)
    pair.settle()
    assert pair.sides[B].got == frames(50)
    assert pair.posted == 50


def test_acknowledgement_is_piggybacked_on_a_reply() -> None:
    pair = Pair()
    pair.send(b"question")
    (question,) = pair.sides[A].effects
    pair.sides[A].effects.clear()
    pair._deliver(A, pair.sides[B], question)
    pair.sides[B].effects.clear()
    pair.send(b"answer", back=True)
    (answer,) = pair.sides[B].effects
    assert answer.ack == 1
    pair.sides[B].timers.tick(1.0)
    assert not [e for e in pair.sides[B].effects if isinstance(e, fx.PostAck)]


@pytest.mark.parametrize("seed", range(20))
def test_all_frames_arrive_despite_50_percent_loss(seed: int) -> None:
    pair = Pair(seed, loss=0.5)
    for frame in frames(40):
        pair.send(frame)
        pair.send(frame, back=True)
    pair.settle(seconds=10_000)
    assert pair.sides[A].got == pair.sides[B].got == frames(40)


@given(st.lists(st.sampled_from(["send", "back", "cut", "settle", "pass"]), max_size=60), st.integers(0, 1000))
def test_disconnections_neither_lose_nor_duplicate_frames(steps: list[str], seed: int) -> None:
    pair = Pair(seed)
    there: list[bytes] = []
    back: list[bytes] = []
    for number, step in enumerate(steps):
        frame = b"%d" % number
        if step == "send":
            pair.send(frame)
            there.append(frame)
        elif step == "back":
            pair.send(frame, back=True)
            back.append(frame)
        elif step == "cut":
            pair.cut()
        elif step == "pass":
            pair.settle(0.01)
        else:
            pair.settle()
    pair.settle(1000)
    assert (pair.sides[B].got, pair.sides[A].got) == (there, back)


def test_lost_final_frame_is_retransmitted() -> None:
    pair = Pair()
    pair.send(b"alone")
    pair.sides[A].effects.clear()
    pair.settle()
    assert pair.sides[B].got == [b"alone"]


def test_silent_connection_is_reopened_with_exponential_backoff() -> None:
    pair = Pair(loss=1.0)
    pair.send(b"into the void")
    side, redials = pair.sides[A], []
    while (deadline := side.timers.next_deadline()) < 90:
        side.timers.tick(deadline)
        redials += [deadline for effect in side.effects if isinstance(effect, fx.Redial)]
        side.effects.clear()
    assert redials == [3.5, 15.5, 39.5, 63.5, 87.5]


def resends_until_acknowledged(side, node, sent_s, delay_s):
    """Send one frame, acknowledge it after a delay, and return how often it was retransmitted."""
    before = side.links.resends
    side.links.send(node, FROM, TO, b"frame", sent_s)
    seq = side.effects[-1].seq
    while (deadline := side.timers.next_deadline()) < sent_s + delay_s:
        side.timers.tick(deadline)
    side.links.acknowledged(node, 0, seq, False, sent_s + delay_s)
    return side.links.resends - before


@pytest.mark.parametrize("delay_s", [0.6, 1.2, 1.9])
def test_late_acknowledgements_on_some_links_raise_the_retransmission_timeout_of_all_links(delay_s):
    side = Side()
    resends = [resends_until_acknowledged(side, b"%8d" % number, 10.0 * number, delay_s) for number in range(20)]
    assert resends[0] > 0
    assert resends[5:] == [0] * 15


def test_retransmission_timeout_shrinks_again_when_acknowledgements_are_prompt():
    side = Side()
    for number, delay_s in enumerate([60.0] * 10 + [0.02] * 30):
        resends_until_acknowledged(side, B, 100.0 * number, delay_s)
    assert resends_until_acknowledged(side, B, 10_000.0, 0.6) == 1


def test_large_frame_is_split_into_fragments_and_reassembled() -> None:
    pair = Pair(loss=0.2)
    large = random.Random(1).randbytes(3 * links.FRAGMENT_BYTES + 17)
    for frame in (b"before", large, b"", b"after"):
        pair.send(frame)
    pair.settle(1000)
    assert pair.sides[B].got == [b"before", large, b"", b"after"]


def test_bytes_in_flight_are_limited_by_the_window() -> None:
    pair = Pair()
    piece = bytes(links.FRAGMENT_BYTES)
    for _ in range(60):
        pair.send(piece)
    under_way = sum(len(e.frame) for e in pair.sides[A].effects)
    assert under_way <= links.WINDOW_BYTES + len(piece)
    assert pair.sides[A].links.congested(B)
    pair.settle()
    assert len(pair.sides[B].got) == 60
    assert not pair.sides[A].links.congested(B)


def test_declaring_the_peer_dead_resets_the_link_on_both_sides() -> None:
    pair = Pair()
    pair.send(b"old")
    pair.settle()
    pair.send(b"lost with the link")
    pair.send(b"and this one", back=True)
    pair.sides[A].links.died(B)
    pair.settle()
    assert pair.sides[A].got == []
    pair.sides[A].got.clear()
    pair.sides[A].links.send(B, FROM, TO, b"to the dead", pair.now)
    pair.sides[A].links.came_back(B)
    pair.send(b"new")
    pair.settle()
    assert pair.sides[B].got == [b"old", b"lost with the link", b"new"]
    assert pair.sides[B].ended == 1
    pair.send(b"new back", back=True)
    pair.settle()
    assert pair.sides[A].got == [b"new back"]


def test_link_recovers_after_both_sides_declare_each_other_dead() -> None:
    pair = Pair()
    pair.send(b"old")
    pair.settle()
    for me, other in ((A, B), (B, A)):
        pair.sides[me].links.died(other)
        pair.sides[me].links.died(other)
        pair.sides[me].links.came_back(other)
    pair.send(b"new")
    pair.settle()
    assert pair.sides[B].got == [b"old", b"new"]
    assert pair.sides[B].ended == 0


def test_messages_sent_before_a_link_reset_are_ignored() -> None:
    pair = Pair()
    side = pair.sides[B]
    side.links.died(A)
    side.links.came_back(A)
    side.links.receive(A, 0, 1, 0, False, FROM, TO, b"stale", 0.0)
    side.links.acknowledged(A, 0, 5, True, 0.0)
    assert side.effects == []
    side.links.forget(A)
    side.links.forget(A)
    side.links.reconnected(A, 0.0)
    assert side.effects == []


@pytest.mark.parametrize("lost", [1, 100, 5000])
def test_frames_lost_at_the_end_of_a_burst_are_all_retransmitted_promptly(lost: int) -> None:
    """No later parcel reveals the gap, so only the sender's timeout can detect it."""
    pair = Pair()
    frames = [b"%d" % number for number in range(lost + 50)]
    for frame in frames:
        pair.send(frame)
    sender = pair.sides[A]
    del sender.effects[50:]  # a pipe was full
    arrived = pair.sides[B].got
    pair.settle(3.0)
    assert arrived == frames
    assert pair.posted < 3 * len(frames)


def test_link_is_reset_if_a_node_rejoins_after_its_link_state_was_evicted() -> None:
    pair = Pair()
    pair.send(b"old")
    pair.send(b"old back", back=True)
    pair.settle()
    side = pair.sides[B]
    for number in range(links.CLOSED_MAX + 1):
        side.links.died(A if not number else number.to_bytes(8, "big"))
    side.links.check()
    assert len(side.links._links) == links.CLOSED_MAX
    assert A not in side.links._links
    assert not side.links.came_back(A), "it is as good as new"
    pair.send(b"on the old link")
    pair.settle()
    assert pair.sides[A].ended == 1, "it hears that it was taken for dead"
    assert side.ended == 0
    pair.send(b"new")
    pair.send(b"new back", back=True)
    pair.settle()
    assert side.got == [b"old", b"new"]
    assert pair.sides[A].got == [b"old back", b"new back"]


@pytest.mark.parametrize("may_return", [True, False])
def test_a_new_node_loses_nothing_however_many_have_gone_before_it(may_return: bool) -> None:
    pair = Pair()
    side = pair.sides[B]
    for number in range(links.CLOSED_MAX + links.EPOCHS_MAX + 5):
        side.links.died(number.to_bytes(8, "big"), may_return=may_return)
    assert len(side.links._epochs) == links.EPOCHS_MAX * may_return
    pair.send(b"first")
    pair.settle()
    assert (side.got, pair.sides[A].ended) == ([b"first"], 0)


def test_direct_link_starts_with_a_fresh_sequence_even_after_other_links_were_evicted() -> None:
    pair = Pair()
    side = pair.sides[B]
    for number in range(links.CLOSED_MAX + 1):
        side.links.died(number.to_bytes(8, "big"))
    side.links.send(b"x" * 16, TO, FROM, b"frame", 0.0)
    assert [effect.epoch for effect in side.effects] == [0]
    side.links.came_back(b"z" * 8)
    side.links.receive(b"z" * 8, 5, 1, 0, False, FROM, TO, b"frame", 0.0)
    assert side.ended == 0, "nothing was agreed on the link that was not used"


def test_time_asleep_does_not_count_towards_a_stall() -> None:
    timers, stalls = Timers(), []
    detours = Detours(random.Random(0), {B: {}}, lambda node, now: None, lambda node, now: stalls.append(now))
    own = Links([], timers, detours=detours)
    own.send(B, FROM, TO, b"frame", 0.0)
    for now in (1, *range(100, 130)):
        own.is_paused = lambda name, now=now: now == 100
        timers.tick(now)
    assert 120 <= stalls[0] <= 122


def test_a_steady_exchange_needs_only_one_separate_acknowledgement():
    pair, acks = Pair(), []
    deliver, step_s = pair._deliver, links.ACK_DELAY_S / 7
    pair._deliver = lambda *args: (acks.extend([pair.now] * isinstance(args[-1], fx.PostAck)), deliver(*args))
    for index in range(100):
        pair.now += step_s
        pair.send(b"x", back=bool(index % 2))
        pair.settle(0)
    last_s = pair.now
    pair.settle()
    assert acks == [last_s + links.ACK_DELAY_S]
