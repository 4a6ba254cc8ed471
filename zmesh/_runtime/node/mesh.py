"""Connects a node to other nodes. Manages membership, the sockets between hosts, and local copies of remote objects.

This module executes the effects that concern other hosts, and passes messages from those hosts to the state machines. A
private node has no Mesh, unless it belongs to a remote client. Event loop thread only.
"""

import os
import platform
import random
from collections.abc import Callable
from time import monotonic
from typing import Any

from zmesh import _system
from zmesh._base.escaping import escape_unprintable
from zmesh._core import effects as fx
from zmesh._core import host_names
from zmesh._core.effects import Address
from zmesh._core.links.direct_links import LINK_NAME_BYTES, Parcel
from zmesh._core.members.limits import GossipLimits
from zmesh._core.members.membership import Membership
from zmesh._core.roles.node import NodeCore
from zmesh._core.roles.status import labels, natural
from zmesh._core.timers import Timers
from zmesh._options.archives import digest_of
from zmesh._runtime.host import machine, packages
from zmesh._runtime.network.curve import CurveKeys, ZapAuthenticator, check_library, curve_keys
from zmesh._runtime.network.guest_sockets import NO_RELAY, GuestSockets
from zmesh._runtime.network.keyring import Keyring
from zmesh._runtime.network.link_frames import BULK, LinkHandlers
from zmesh._runtime.network.local_sockets import new_context
from zmesh._runtime.network.mesh_sockets import MeshSockets
from zmesh._runtime.node.fetched_copies import FetchedCopies
from zmesh._runtime.node.log import log_line
from zmesh._runtime.share import ability
from zmesh._runtime.store.server import SegmentServer
from zmesh._wire.gossip import ALIVE, GOSSIP_CODEC, Row
from zmesh._wire.ids import NODE_ID_BYTES, NodeID, PeerID, node_peer
from zmesh._wire.messages.nodes import IT_LEFT
from zmesh.exceptions import ConfigError, RemoteProtocolError

KEYRING_CHECK_INTERVAL_S = 2.0
# After a membership change, the node waits this long before it chooses again which mesh key to listen with. Choosing
# scans all members, so the changes within this time are handled together.
KEY_CHOICE_S = 0.05
KEY_NOTICE_S = 0.3  # time between announcing which mesh key this node will listen with next, and switching to that key
KEY_SWITCH_S = 30.0  # after this node switches keys, all other members are assumed to switch within this time
LOAD_S = 0.5  # how often the load figures in this node's heartbeats are refreshed


class Mesh:
    """One node's mesh membership, its sockets to other hosts, and its copies of their objects.

    Args:
        settings: the node's settings. For "host", "port", "advertise", "join" and "name", see _runtime/host/machine.py.
            "guest" is the number of seconds for which a remote client's node looks for a relay, "offline_s" how long
            the mesh should wait for it, and "program" its name in `zmesh status`.
        keyring: the keys of the mesh (_runtime/network/keyring.py).
        relay: called with (to, source, frame) to pass an incoming frame to a local driver or worker.
        deliver: called with (source, frame) to pass an incoming frame to this node's state machine.

    Raises:
        ConfigError: a port is taken, an address does not belong to this host, or libzmq is too old.
    """

    def __init__(
        self,
        settings: dict[str, Any],
        keyring: Keyring,
        core: NodeCore,
        effects: list[fx.Effect],
        timers: Timers,
        rng: random.Random,
        segments: SegmentServer,
        relay: Callable[[PeerID, PeerID, bytes], None],
        deliver: Callable[[PeerID, bytes], None],
    ) -> None:
        check_library()
        self._core = core
        self._effects = effects
        self._timers = timers
        self._segments = segments
        self._relay = relay
        self._deliver = deliver
        self._me = node_peer(core.node)
        self.joined: bool | None = None  # None until a member has accepted or refused this node
        self.refused = ""
        self._detoured: set[NodeID] = set()  # unreachable members for which a rerouting warning has been logged
        self._load_s = self._absences_s = 0.0
        self._versions: dict[str, bool] = {}  # members' Python versions for which a mismatch warning has been logged
        host, port = settings["host"], settings["port"]
        self.address = machine.parse_address(settings["advertise"], port) if settings.get("advertise") else (host, port)
        self._host, self._port = host, port
        self._keyring = keyring
        self._keyring_checked_s = 0.0
        self._keyring_mtime = _mtime(keyring.path)
        self._keys = keys = _curve_keys_of(keyring)
        self._key = keys[0]  # the mesh key that this node's listening sockets use
        self._key_timer = 0
        self._switching_until_s = 0.0
        self._context = new_context(io_threads=1)
        self._authenticator = ZapAuthenticator(self._context, keys)
        self._seeds: list[Address] = [(seed_host, seed_port) for seed_host, seed_port in settings.get("join") or ()]
        self.guest = bool(settings.get("guest"))
        self._sockets = self._open(settings)
        self.copies = FetchedCopies(
            core,
            effects,
            timers,
            segments,
            host,
            None if self.guest else port + 2,
            keys,
            lambda node, frames: self._sockets.send(node, BULK, *frames),
        )
        self._bulk = self.copies.bulk
        row = self._own_row(settings)
        host_names.remember(core.node, row.meta["host"], machine.format_address(*self.address))
        # A remote client's node announces its departure only once, because its relay tells the other members.
        limits = GossipLimits(leave_s=0.02, leave_times=1) if self.guest else None
        self.membership = Membership(
            row, rng, effects, timers, limits, cluster=keyring.cluster, heard_load=core.load_changed
        )
        self.handlers = self._effect_handlers()

    def _own_row(self, settings: dict[str, Any]) -> Row:
        """Return what this node announces about itself."""
        core = self._core
        meta = {
            "total": dict(core.resources.total),
            "python": platform.python_version() if core.host.python else "",
            "numpy": packages.versions().get("numpy", ""),
            "host": escape_unprintable(os.uname().nodename),
            "pid": os.getpid(),
            "files": digest_of(f"{_system.file_view_id()} {os.getuid()}".encode())[:8],
            "key": self._key.id,
            "keys": [key.id for key in self._keys],
        }
        if self.guest:
            meta |= {"relay": NO_RELAY} | {key: settings[key] for key in ("offline_s", "program") if key in settings}
        else:
            meta["mounts"] = next(iter(core.host.share_ability), ability.NONE)
        advertised_host, advertised_port = self.address
        return Row(core.node, 0, ALIVE, settings["name"] or "", advertised_host, advertised_port, meta)

    def _open(self, settings: dict[str, Any]) -> MeshSockets | GuestSockets:
        node, keys = self._core.node, self._keys
        handlers = LinkHandlers(
            parcel=self._on_parcel,
            ack=self._on_ack,
            gossip=self._on_gossip,
            bulk=lambda node, frames: self._bulk.receive_tunnelled(node, frames),
            up=self._on_connected,
            down=self._on_disconnected,
            invalid=self._on_invalid,
        )
        if not self.guest:
            sockets = MeshSockets(self._context, self._authenticator, node, self._host, self._port, keys, handlers)
            sockets.relay_for = self._relay_for
            sockets.warn = lambda text: log_line(f"zmesh node: {text}")
            return sockets
        return GuestSockets(
            self._context, node, self._seeds, keys, handlers, self._timers, settings["guest"], self._relay_found
        )

    def _effect_handlers(self) -> dict[type[Any], Callable[[Any], None]]:
        core = self._core
        return {
            fx.Publish: lambda effect: self._sockets.publish(GOSSIP_CODEC.encode(effect.message)),
            fx.Subscribe: lambda effect: self._sockets.subscribe(effect.node, effect.address),
            fx.Unsubscribe: lambda effect: self._sockets.unsubscribe(effect.node),
            fx.SendGossip: self._send_gossip,
            fx.Joined: self._on_joined,
            fx.MemberUp: self._member_up,
            fx.MemberDown: self._member_down,
            fx.Post: self._post,
            fx.PostAck: self._post_ack,
            fx.Redial: lambda effect: self._sockets.redial(effect.node),
            fx.Relay: self._relayed,
            fx.LinkEnded: lambda effect: core.link_ended(effect.node, "it declared this host dead", monotonic()),
            **self.copies.handlers,
        }

    def start(self, now: float) -> None:
        """Join the mesh, or start a new one. A remote client's node first finds a member to relay for it."""
        if not self.guest:
            self.membership.start(now, self._seeds)

    def replace_seeds(self, seeds: list[Address]) -> None:
        """Replace the addresses through which this node tries to join. An empty list starts a new mesh."""
        self._seeds = seeds
        self.membership.replace_seeds(seeds)

    def _relay_found(self, relay: NodeID) -> None:
        first = self.membership.me.relay == NO_RELAY
        self.membership.set_relay(relay, monotonic())
        if first:
            self.membership.start(monotonic(), self._seeds)

    @property
    def relay(self) -> NodeID:
        """The member that relays messages for this node, or b"" if this is not a remote client's node."""
        return self.membership.me.relay

    @property
    def connected(self) -> bool:
        """Whether this remote client's node is currently connected to a relay."""
        return isinstance(self._sockets, GuestSockets) and not self._sockets.problem

    @property
    def give_up_reason(self) -> str:
        """Why this node must stop, or "" if it can continue.

        Any node must stop if its object transfer thread has failed. A remote client's node must also stop if it has had
        no relay for too long.
        """
        if self._bulk.failure:
            return self._bulk.failure
        return self._sockets.give_up_reason if isinstance(self._sockets, GuestSockets) else ""

    @property
    def is_rejected(self) -> bool:
        """Whether every `--join` address has refused this node's connection, usually because the keys differ."""
        return bool(self._seeds) and self._sockets.is_rejected(self._seeds)

    @property
    def seed_is_connected(self) -> bool:
        """Whether any `--join` address has accepted this node's connection."""
        return isinstance(self._sockets, MeshSockets) and self._sockets.seed_is_connected()

    def why_not_joined(self, timeout_s: float) -> str:
        """Return the error text of a failed attempt to join."""
        if self.guest:
            return f"could not join the mesh: {self._sockets.seed_state(self._seeds)}"
        seeds = ", ".join(f"{host}:{port}" for host, port in self._seeds)
        own_host, own_port = self.address
        overloaded = "That member may be overloaded. " if self.seed_is_connected else ""
        return (
            f"could not join the mesh at {seeds} in {timeout_s:.0f} s: {self._sockets.seed_state(self._seeds)}. "
            f"{overloaded}Members must also be able to connect to this host, at {own_host}, ports "
            f"{own_port} to {own_port + 2}: check --host, --advertise and the firewall"
        )

    # Event loop interface.

    @property
    def changed(self) -> bool:
        """Whether the list of descriptors has changed."""
        return self._sockets.changed

    @property
    def is_touched(self) -> bool:
        """Whether `drain` is due before the next poll."""
        return self._sockets.is_touched

    def descriptors(self) -> dict[int, object]:
        """Return the descriptors to poll, as a dict of {descriptor: socket}.

        The descriptors are edge-triggered, so call `drain` before each poll.
        """
        fds = self._sockets.descriptors()
        known = self._sockets.owners if isinstance(self._sockets, MeshSockets) else {}
        return {fd: known.get(fd) or object() for fd in fds} | {self._bulk.fileno(): self._bulk}

    def ready(self, fd: int) -> None:
        """Handle a descriptor that became readable."""
        if fd == self._bulk.fileno():
            self._bulk.run_callbacks()
        else:
            self._sockets.ready(fd)

    def drain(self, now: float) -> None:
        """Handle messages from other hosts."""
        if now - self._load_s >= LOAD_S:
            self._load_s = now
            self.membership.set_load(self._core.status.load(), now, urgent=False)
        self._update_absences(now)
        if now - self._keyring_checked_s >= KEYRING_CHECK_INTERVAL_S:
            self._keyring_checked_s = now
            self._check_keyring(now)
        self._sockets.drain()

    def _update_absences(self, now: float) -> None:
        if now - self._absences_s >= LOAD_S:
            self._absences_s = now
            self._core.set_absent(self.membership.absent(now), now)

    def announce(self, load: dict[str, Any], now: float, urgent: bool) -> None:
        """Spread this node's load by gossip."""
        self._load_s = now
        self.membership.set_load(load, now, urgent=urgent)

    # Membership.

    def _send_gossip(self, effect: fx.SendGossip) -> None:
        self._sockets.send_gossip(effect.node, effect.address, GOSSIP_CODEC.encode(effect.message))

    def _on_gossip(self, node: NodeID, frame: bytes) -> None:
        try:
            message = GOSSIP_CODEC.decode(frame)
        except RemoteProtocolError as error:
            self._on_invalid(f"from {node.hex()}: {error}")
            return
        self.membership.receive(node, message, monotonic())

    def _on_joined(self, effect: fx.Joined) -> None:
        self.joined, self.refused = not effect.refused, effect.refused

    def _member_up(self, effect: fx.MemberUp) -> None:
        row = effect.row
        total = row.meta.get("total")
        if row.node == self._core.node or total is None:
            return
        host_names.remember(row.node, row.meta.get("host", ""), machine.format_address(row.host, row.port))
        key_id = row.meta.get("key", "")
        self._sockets.add_member(row.node, (row.host, row.port), key_id, row.relay)
        self._bulk.add_member(row.node, (row.host, row.port), key_id, guest=bool(row.relay))
        self._choose_key_soon()
        if total and row.meta.get("files") != self.membership.me.meta["files"]:
            self._core.clients.others_lack_files = True
        python = row.meta.get("python", "")
        minor = ".".join(python.split(".")[:2])
        if self._core.host.is_foreign(minor) and minor not in self._versions:
            self._versions[minor] = True
            log_line(
                f"zmesh node: {host_names.node_text(row.node)} runs Python {python}, this node "
                f"{platform.python_version()}: neither runs tasks of the other, as functions pickled by "
                "one may fail to load in the other"
            )
        self._core.member_up(row.node, total, monotonic(), minor)
        if row.relay:  # resend unacknowledged messages, as a remote client's node may have switched relays
            self._core.links.reconnected(row.node, monotonic())

    def _member_down(self, effect: fx.MemberDown) -> None:
        member = self.membership.members.get(effect.node)
        if effect.why != IT_LEFT and member is not None and not member.row.relay:
            address = machine.format_address(*member.row.address)
            log_line(f"zmesh node: {host_names.node_text(effect.node)} at {address} is considered dead: {effect.why}")
        self._core.member_down(effect.node, effect.why, monotonic())
        if member is not None and member.row.relay:
            host_names.forget(effect.node)
        self._detoured.discard(effect.node)
        self._sockets.remove_member(effect.node)
        self._bulk.remove_member(effect.node)
        self._choose_key_soon()

    # Keys.

    def _check_keyring(self, now: float) -> None:
        """Reload the key file if it has changed. If the file is invalid, keep the current keys."""
        mtime = _mtime(self._keyring.path)
        if mtime == self._keyring_mtime:
            return
        self._keyring_mtime = mtime
        try:
            ring = Keyring.load(self._keyring.path)
            if ring.cluster != self._keyring.cluster:
                raise ConfigError(f"{ring.path} now holds the key of another mesh: restart the node to join that one")
        except ConfigError as error:
            log_line(f"zmesh node: still uses its old keys: {error}")
            return
        self._keyring = ring
        self._keys = _curve_keys_of(ring)
        self._authenticator.accept(self._keys)
        self._sockets.set_keys(self._keys)
        self._choose_key(now)
        self._announce_keys(now)
        self._bulk.set_keys(self._keys)

    def _choose_key_soon(self) -> None:
        if not self._key_timer:
            self._key_timer = self._timers.set(monotonic() + KEY_CHOICE_S, self._choose_key)

    def _choose_key(self, now: float) -> None:
        """Choose this node's server key.

        The newest key that all live members have is chosen, so that every member can connect during a key rotation.
        """
        self._timers.cancel(self._key_timer)
        self._key_timer = 0
        member_key_ids = [row.meta.get("keys", ()) for row in self.membership.living() if row.node != self._core.node]
        shared = [key for key in self._keys if all(key.id in ids for ids in member_key_ids)]
        key = (shared or self._keys)[0]
        if key.id != self._key.id:
            # Announce the key before switching to it, because afterwards a member can connect only if it knows which
            # key this node uses.
            self._key, self._switching_until_s = key, now + KEY_SWITCH_S
            self._announce_keys(now)
            self._timers.set(now + KEY_NOTICE_S, lambda then: self._switch_key(key, then))

    def _switch_key(self, key: CurveKeys, now: float) -> None:
        if key is self._key:
            self._sockets.rekey(key)
            self._bulk.rekey(key)
            self.membership.sync(now)

    def _announce_keys(self, now: float) -> None:
        ids = {"key": self._key.id, "keys": [key.id for key in self._keys]}
        self.membership.set_meta(self.membership.me.meta | ids, now)

    def _relay_for(self, node: NodeID) -> NodeID:
        relay = self._core.detours.relay_for(node, monotonic())
        if relay and node not in self._detoured:
            self._detoured.add(node)
            address = machine.format_address(*self.membership.members[node].row.address)
            log_line(f"zmesh node: cannot connect to {address}, so messages for it go through another member")
        return relay

    def _on_connected(self, node: NodeID) -> None:
        self._detoured.discard(node)
        self._core.detours.forget(node)
        self._core.links.reconnected(node, monotonic())

    def _on_disconnected(self, node: NodeID, refused: bool) -> None:
        # During a key rotation, a refused connection is no evidence that a member has died: all members switch keys at
        # about the same time, and briefly close their ports to do so.
        now = monotonic()
        # The member may have disconnected to switch to a new key that this node has not noticed yet, so reread the key
        # file now.
        self._check_keyring(now)
        switching = self._key.id != self._keys[0].id or now < self._switching_until_s
        self.membership.link_down(node, refused and not switching, now)

    def _on_invalid(self, what: str) -> None:
        log_line(f"zmesh node: ignored an invalid message: {what}")

    def describe(self, now: float) -> list[dict[str, Any]]:
        """Return descriptions of the members for `zmesh status`, starting with this node.

        Remote clients are omitted, and so are dead nodes that a newer node has replaced.
        """
        membership = self.membership
        others = [member.row for member in membership.members.values() if not member.row.relay]
        rows = [membership.me, *(row for row in others if row.alive or not membership.members.replaced(row))]
        loads = {row.node: membership.members[row.node].load for row in rows[1:]}
        loads[membership.me.node] = self._core.status.load()
        return [
            {
                "node": row.node.hex(),
                "name": row.name,
                "host": row.meta.get("host", ""),
                "state": row.state.name.lower(),
                "address": machine.format_address(row.host, row.port),
                "total": natural(row.meta.get("total", {})),
                "labels": labels(row.meta.get("total", {})),
                "available": loads[row.node].get("available", {}),
                "store": loads[row.node].get("store", []),
                "workers": loads[row.node].get("workers", 0),
                "backlog": sum(workers for _, workers, _ in loads[row.node].get("backlog", ())),
                "work": loads[row.node].get("work", []),
                "stalled": loads[row.node].get("stalled", []),
                "kept": loads[row.node].get("kept", {}),
                "groups": loads[row.node].get("groups", []),
                "busy": loads[row.node].get("busy", 1),
                "problem": loads[row.node].get("problem", "") if row.alive else "",
                "version": row.version,
                "python": row.meta.get("python", ""),
                "numpy": row.meta.get("numpy", ""),
                "pid": row.meta.get("pid"),
                "key": row.meta.get("key", ""),
                "link": "" if row.node == membership.me.node else self._link_state(row),
            }
            for row in rows
        ]

    def _link_state(self, row: Row) -> str:
        state = self._sockets.link_state(row.node)
        if state == "connected" and self._bulk.is_blocked(row.node):
            return f"its object transfer port {row.port + 2} cannot be reached"
        return state

    def guests(self) -> dict[NodeID, dict[str, Any]]:
        """Return the load of each remote client's node whose messages this node relays, unless it is offline."""
        members, relay = self.membership.members, self.membership.me.node
        if not members.guests:
            return {}
        return {
            member.row.node: member.load
            for member in members.values()
            if member.row.relay == relay and member.alive and member.row.node not in self._core.absent
        }

    def offline_clients(self, now: float) -> list[dict[str, Any]]:
        """Return descriptions of the remote programs that the mesh is waiting for."""
        members = self.membership.members
        return [
            {
                "node": node.hex(),
                "host": meta.get("host", ""),
                "program": meta.get("program", ""),
                "seconds": round(now - since_s),
                "limit": meta["offline_s"],
            }
            for node, since_s in self.membership.absent(now).items()
            if node in members and "offline_s" in (meta := members[node].row.meta)
        ]

    # Links.

    def _post(self, effect: fx.Post) -> None:
        sent = self._sockets.post(
            effect.node, effect.epoch, effect.seq, effect.ack, effect.more, effect.source + effect.to, effect.frame
        )
        if not sent and len(effect.node) == LINK_NAME_BYTES:
            self._core.offered_links.unsent(effect, monotonic())

    def _post_ack(self, effect: fx.PostAck) -> None:
        sent = self._sockets.post_ack(effect.node, effect.epoch, effect.ack, effect.missing)
        if not sent and len(effect.node) == LINK_NAME_BYTES:
            self._core.offered_links.unsent(effect, monotonic())

    def _on_parcel(self, link: bytes, parcel: Parcel) -> None:
        if len(link) == NODE_ID_BYTES:
            self._core.links.receive(link, *parcel, monotonic())
        elif len(link) == LINK_NAME_BYTES:
            self._core.offered_links.parcel(link, parcel, monotonic())

    def _on_ack(self, link: bytes, epoch: int, ack: int, missing: bool) -> None:
        if len(link) == NODE_ID_BYTES:
            self._core.links.acknowledged(link, epoch, ack, missing, monotonic())
        elif len(link) == LINK_NAME_BYTES:
            self._core.offered_links.acknowledged(link, epoch, ack, missing, monotonic())

    def _relayed(self, effect: fx.Relay) -> None:
        to, source = effect.to, effect.source
        if to == self._me:
            self._deliver(source, effect.frame)
        elif to[:NODE_ID_BYTES] == self._core.node:
            self._relay(to, source, effect.frame)
        else:
            self._core.forward(source, to, effect.frame, monotonic())

    # Lag and shutdown.

    def lagged(self, seconds: float) -> None:
        """Report an event loop stall, so that the failure detector does not blame other members for the delay."""
        self.membership.lagged(seconds, monotonic())
        self._update_absences(monotonic())  # after sleep, this must precede the timers that have expired

    def leave(self, now: float) -> None:
        """Announce that this node is leaving."""
        self.membership.leave(now)

    def close(self) -> None:
        """Stop object transfer and close all sockets to other hosts."""
        self._bulk.close()
        self._sockets.close()
        self._authenticator.close()
        self._context.term()


def _curve_keys_of(ring: Keyring) -> list[CurveKeys]:
    return [curve_keys(key.id, key.server_secret.reveal(), key.client_secret.reveal()) for key in ring.keys]


def _mtime(path: str) -> int:
    try:
        return os.stat(path).st_mtime_ns
    except OSError:
        return 0
