"""A broadcast takes about as long as one transfer, even if a host in the middle of it is slow, silent or dead."""

import random

import pytest

from tests.sim.links import Links
from tests.sim.mesh import Mesh
from zmesh._core.store.object_transfer import Receiver

RATE, MB = 10e6, 1_000_000


class Broadcast:
    def __init__(self, receivers, nbytes, rates=()):
        self.clock, self.hosts = Mesh(0), [b"host%04d" % n for n in range(receivers + 1)]
        self.nbytes, self.finished = nbytes, {}
        self.links = Links(self.clock, dict.fromkeys(self.hosts, RATE) | dict(rates), self.finish)
        for host in self.hosts[1:]:
            self.links.fetch(host, self.hosts[0] + bytes(20), nbytes, self.hosts[0])

    def finish(self, host, effect):
        assert not effect.error
        self.finished[host] = self.clock.now

    def transfers(self, *, without=()):
        """Return the time until all receivers have the object, in units of one transfer."""
        hosts = [host for host in self.hosts[1:] if host not in without]
        self.clock.until(lambda: all(host in self.finished for host in hosts), 1000)
        return max(map(self.finished.get, hosts)) / (self.nbytes / RATE)


@pytest.mark.parametrize(
    ("receivers", "megabytes", "limit"), [(6, 1, 1.3), (6, 20, 1.1), (6, 1000, 1.1), (200, 1, 2.5)]
)
def test_a_broadcast_takes_about_as_long_as_one_transfer(receivers, megabytes, limit):
    broadcast = Broadcast(receivers, megabytes * MB)
    assert broadcast.transfers() < limit
    assert broadcast.links.sent_bytes < 1.05 * receivers * megabytes * MB


@pytest.mark.parametrize("seed", range(6))
def test_a_slow_host_delays_only_itself(seed):
    rng = random.Random(seed)
    slow = b"host%04d" % rng.randrange(1, 8)
    assert Broadcast(8, 40 * MB, {slow: RATE / rng.choice([5, 20, 100])}).transfers(without=[slow]) < 1.5


@pytest.mark.parametrize("positions", [(1, 2), (4, 5), (2, 3, 4)])
def test_several_slow_hosts_in_a_row_are_bypassed(positions):
    slow = {b"host%04d" % position: RATE / 20 for position in positions}
    assert Broadcast(8, 40 * MB, slow).transfers(without=slow) < 2


def test_many_small_objects_are_not_split_before_the_link_is_measured():
    receiver, sizes = Receiver([], reachable=lambda node: True), []
    for number in range(100):
        sizes.append(receiver.chunk_bytes(200_000))
        receiver.start(b"%028d" % number, 1, 200_000, b"host0000", 0.0, sizes[-1])
    assert sizes[0] < 200_000 <= min(sizes[50:])


@pytest.mark.parametrize("is_later_guest", [False, True])
@pytest.mark.parametrize("rate", [50e3, 200e3, 5e6])
def test_a_fast_peer_does_not_make_the_chunks_of_a_slow_one_time_out(rate, is_later_guest):
    clock, finished = Mesh(0), []
    slow, fast, host = b"slow....", b"fast....", b"host...."
    links = Links(clock, {slow: rate, fast: 1e9, host: 1e9}, lambda _, effect: finished.append(effect.error))
    links.guests = {slow} if is_later_guest else set()
    for origin in (fast, slow) if is_later_guest else (slow, fast):
        links.fetch(host, origin + bytes(20), 10 * MB, origin)
        clock.run(0.05)
    clock.until(lambda: len(finished) == 2, 1000)
    assert (finished, links.links[slow].sent_bytes) == (["", ""], 10 * MB)


def test_a_chain_on_fast_links_keeps_the_chunks_for_which_it_was_chosen():
    rates = {b"host%04d" % n: 10 * RATE for n in range(33)}
    assert Broadcast(32, 8 * MB, rates).transfers() < 1.6 / 10


def test_trials_take_little_of_a_slow_link():
    assert Broadcast(8, 10 * MB, {b"host%04d" % n: RATE / 10 for n in range(9)}).transfers() < 10 * 1.4


@pytest.mark.parametrize("seed", range(6))
def test_the_others_do_not_wait_until_a_silent_host_is_declared_dead(seed):
    rng, broadcast = random.Random(seed), Broadcast(8, 40 * MB)
    silent = rng.choice(broadcast.hosts[1:-1])
    broadcast.clock.run(rng.uniform(0.1, 3))
    broadcast.links.kill(silent, noticed_after_s=rng.choice([0.1, 30]))
    assert broadcast.transfers(without=[silent]) < 1.5
