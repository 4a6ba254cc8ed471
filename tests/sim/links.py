"""Links with bandwidth and contention, over which the real Receiver and Server of each host transfer objects.

Each host has one link to a switch. Its uplink serves its connections in turn, one chunk at a time, as TCP would share
it. Its downlink is a queue. Requests take only the latency.
"""

from collections import deque

from zmesh._core.store.object_transfer import Ask, Finished, Measured, Receiver, Server

POLL_S = 0.2


class Link:
    def __init__(self, rate, reachable):
        self.rate = rate
        self.effects = []
        self.receiver, self.server = Receiver(self.effects, reachable=reachable), Server()
        self.outgoing = {}  # {destination: chunks to send}, in order of their turns
        self.is_sending = self.is_polling = self.is_silent = False
        self.receiving_until = 0.0
        self.complete = {}  # {object: whether it was produced here}
        self.parked = {}  # {object: requests for chunks that have not arrived}
        self.sent_bytes = 0


class Links:
    """The links of all hosts.

    Args:
        clock: Has `now` and `at(delay, action)`.
        rates: {host: bytes per second}.
        finished, measured: Called with (host, effect).
    """

    def __init__(self, clock, rates, finished, measured=lambda host, effect: None, latency_s=0.0003):
        self.clock, self.latency_s = clock, latency_s
        self.handlers = {Ask: self._ask, Finished: self._finished, Measured: measured}
        self.on_finished = finished
        self.dead, self.guests, self.sizes = set(), set(), {}
        self.links = {host: Link(rate, lambda node: node not in self.dead) for host, rate in rates.items()}

    @property
    def sent_bytes(self):
        return sum(link.sent_bytes for link in self.links.values())

    def fetch(self, host, oid, nbytes, origin):
        link = self.links[host]
        self.links[origin].complete[oid], self.sizes[oid] = True, nbytes
        chunk_bytes = link.receiver.chunk_bytes(nbytes, is_from_guest=origin in self.guests)
        link.receiver.start(oid, 1, nbytes, origin, self.clock.now, chunk_bytes)
        if not link.is_polling:
            self._poll(host)
        self._run(host)

    def drop(self, host, oid):
        self.links[host].complete.pop(oid, None)

    def kill(self, host, noticed_after_s):
        """Silence a host at once, and tell the others later."""
        self.links[host].is_silent = True

        def notice():
            self.dead.add(host)
            for other, link in self.links.items():
                link.server.node_gone(host)
                link.receiver.node_gone(host, self.clock.now)
                self._run(other)

        self.clock.at(noticed_after_s, notice)

    def _poll(self, host):
        link = self.links[host]
        link.receiver.poll(self.clock.now)
        self._run(host)
        link.is_polling = bool(link.receiver.transfers) and not link.is_silent
        if link.is_polling:
            self.clock.at(POLL_S, lambda: self._poll(host))

    def _run(self, host):
        link = self.links[host]
        while link.effects and not link.is_silent:
            effect = link.effects.pop(0)
            self.handlers[type(effect)](host, effect)

    def _finished(self, host, effect):
        if not effect.error:
            self.links[host].complete[effect.oid] = False
        self.on_finished(host, effect)

    def _ask(self, host, ask):
        self.clock.at(self.latency_s, lambda: self._serve(host, ask))

    def _reply(self, host, action):
        self.clock.at(self.latency_s, lambda: (action(self.links[host].receiver), self._run(host)))

    def _serve(self, host, ask):
        link = self.links[ask.node]
        transfer = link.receiver.transfers.get(ask.oid)
        if link.is_silent:
            return
        if link.complete.get(ask.oid) and not ask.insist:
            share = self.sizes[ask.oid] / ask.length / (len(self.links) - 1)
            if ancestors := link.server.ancestors(host, ask.oid, self.clock.now, chunks_per_host=share):
                self._reply(host, lambda receiver: receiver.referred(ask.node, ask.oid, ancestors, self.clock.now))
                return
        if ask.oid not in link.complete:
            if transfer is None:
                self._reply(host, lambda receiver: receiver.refused(ask.node, ask.oid, "gone", self.clock.now))
                return
            if ask.offset + ask.length > complete_bytes(transfer):
                link.parked.setdefault(ask.oid, []).append((host, ask))
                return
        link.outgoing.setdefault(host, deque()).append(ask)
        if not link.is_sending:
            self._send_next(link)

    def _send_next(self, link):
        link.is_sending = bool(link.outgoing) and not link.is_silent
        if not link.is_sending:
            return
        # Like TCP, send nothing more to a host whose downlink has a backlog.
        now = self.clock.now
        host = next((host for host in link.outgoing if self.links[host].receiving_until < now + 0.01), None)
        if host is None:
            self.clock.at(0.002, lambda: self._send_next(link))
            return
        asks, target = link.outgoing.pop(host), self.links[host]
        ask = asks.popleft()
        if asks:
            link.outgoing[host] = asks
        link.sent_bytes += ask.length
        target.receiving_until = max(now, target.receiving_until) + ask.length / target.rate
        sending_s = ask.length / link.rate
        self.clock.at(sending_s, lambda: self._send_next(link))
        self.clock.at(max(sending_s, target.receiving_until - now) + self.latency_s, lambda: self._arrive(host, ask))

    def _arrive(self, host, ask):
        link = self.links[host]
        if link.receiver.expected_bytes(ask.oid, ask.offset) == ask.length:
            link.receiver.arrived(ask.node, ask.oid, ask.offset, self.clock.now)
        self._run(host)
        transfer = link.receiver.transfers.get(ask.oid)
        end = complete_bytes(transfer) if transfer else self.sizes[ask.oid]
        for child, request in link.parked.pop(ask.oid, []):
            if request.offset + request.length <= end:
                self._serve(child, request)
            else:
                link.parked.setdefault(ask.oid, []).append((child, request))


def complete_bytes(transfer):
    """Return up to where an object has arrived without a gap, which is all that a host passes on."""
    return min(transfer.wanted[0] if transfer.wanted else transfer.nbytes, *transfer.asked, transfer.nbytes)
