"""Generates random well-formed messages, and mutates them into malformed ones."""

import random
from collections.abc import Callable
from typing import Any

from zmesh._wire import messages as m
from zmesh._wire.ids import node_peer, object_id
from zmesh._wire.messages.store import SegmentsInUse

NODE, FAR = b"n" * 8, b"f" * 8
CPU = {"CPU": m.UNIT}
LEAVES = (0, 1, -1, 2**31, 2**63, -(2**63), 2**64 - 1, 0.5, float("nan"), None, True, b"", b"x" * 16, "", "CPU", [], {})


class MessageGenerator:
    """Generates random well-formed messages that refer to plausible IDs."""

    def __init__(self, rng: random.Random, host: Any) -> None:
        self.rng = rng
        self.host = host

    def peer(self) -> bytes:
        far = [FAR + bytes([7]) * 8, node_peer(FAR), node_peer(NODE), NODE + b"nobody.."]
        return self.rng.choice([*self.host.core.clients.local, *self.host.core.clients.local, *far])

    def oid(self) -> bytes:
        owner = self.rng.choice([self.peer(), *self.host.core.clients.local])
        return object_id(owner, self.rng.randrange(1, 4), self.rng.randrange(2))

    def group(self) -> bytes:
        return NODE + bytes(7) + bytes([self.rng.randrange(3)])

    def some(self, make: Callable[[], Any]) -> list[Any]:
        return [make() for _ in range(self.rng.randrange(4))]

    def small(self) -> int:
        return self.rng.randrange(4)

    def shape(self) -> dict[str, int]:
        group = self.group().hex()
        names = ("CPU", "GPU", "spread", f"CPU@{group}:0", f"bundle@{group}", "label:x=1", "labels:a", "env:x", "other")
        names += (f"node:{NODE.hex()}", f"node:{FAR.hex()}", "node:x")
        return {self.rng.choice(names): self.rng.choice([0, 1, 5000, m.UNIT, 3 * m.UNIT]) for _ in range(self.small())}

    def place(self) -> list[Any]:
        return [self.small(), 1000, self.peer()]

    def value(self) -> list[Any]:
        error = ["ObjectLostError", "gone", {}]
        return self.rng.choice([[m.PENDING, None], [m.INLINE, b"value"], [m.STORED, self.place()], [m.ERROR, error]])

    def result(self) -> list[Any]:
        part = [m.INLINE, b"value", self.some(self.oid)]
        values = [
            [m.INLINE, b"v"], [m.STORED, self.place()], [m.FAILED, b"e"], [m.ERROR, ["MeshError", "x", {}]],
            [m.CANCELLED, None], [m.RETRYABLE, b"e"], [m.MANY, [part] * self.small()], [m.ITEM, [self.small(), *part]],
            [m.END, self.small()], [m.LOST, [[self.oid(), 1, self.peer()]]],
        ]  # fmt: skip
        inside = [self.some(self.oid)] if self.rng.random() < 0.3 else []
        return [self.small(), self.small(), *self.rng.choice(values), *inside]

    def name(self) -> str:
        return self.rng.choice("ab")

    def entry(self) -> list[Any]:
        return ["ns", self.name(), self.oid(), b"d"]

    def words(self) -> dict[type[Any], Callable[[], Any]]:
        small, oid, peer, group, shape, some = self.small, self.oid, self.peer, self.group, self.shape, self.some
        flag = lambda: self.rng.random() < 0.5  # noqa: E731
        obj = lambda: [oid(), *self.value(), some(oid)]  # noqa: E731
        return {
            m.Hello: lambda: m.Hello(self.rng.choice(["driver", "worker", "observer"]), 7, {"cwd": "/"}),
            m.Goodbye: m.Goodbye,
            m.Demand: lambda: m.Demand(peer(), shape(), small(), small(), small()),
            m.WorkerFree: lambda: m.WorkerFree(small()),
            m.Blocked: m.Blocked,
            m.Unblocked: m.Unblocked,
            m.Kill: lambda: m.Kill(peer(), small(), small(), "cancel"),
            m.WorkerDied: lambda: m.WorkerDied(peer(), 9, 9, peer(), small(), small(), "", "tail"),
            m.StatusRequest: lambda: m.StatusRequest(small()),
            m.Promote: lambda: m.Promote(small(), some(obj)),
            m.Ack: lambda: m.Ack(small(), self.rng.choice(["", "no"])),
            m.Resolve: lambda: m.Resolve(some(obj)),
            m.Hold: lambda: m.Hold(small(), some(lambda: [oid(), peer()])),
            m.Release: lambda: m.Release(some(lambda: [oid(), 1 + small(), flag()])),
            m.Fetch: lambda: m.Fetch(some(oid)),
            m.Fetched: lambda: m.Fetched(some(lambda: [oid(), m.INLINE, b"v"])),
            m.FreeSegments: lambda: m.FreeSegments(some(lambda: [peer(), small(), flag()])),
            m.Steal: lambda: m.Steal(small(), shape(), 0.01),
            m.Done: lambda: m.Done(some(self.result), some(lambda: [small(), 0.1]), some(oid)),
            m.GiveBack: lambda: m.GiveBack(some(lambda: [small(), small()])),
            m.Unsteal: lambda: m.Unsteal(small()),
            m.Unpin: lambda: m.Unpin(some(lambda: [small(), small()])),
            m.DeathHandled: lambda: m.DeathHandled(peer()),
            m.FreeResources: lambda: m.FreeResources(shape()),
            m.NodeLease: lambda: m.NodeLease(
                FAR + bytes([7]) * 8, FAR + bytes([7]) * 8, shape(), small(), 0, 0, {}, small()
            ),
            m.ReduceNodeLease: lambda: m.ReduceNodeLease(peer(), shape(), small(), small()),
            m.WatchPeers: lambda: m.WatchPeers(some(peer)),
            m.PeersGone: lambda: m.PeersGone(some(lambda: FAR + bytes([7]) * 8)),
            SegmentsInUse: lambda: SegmentsInUse(peer(), some(small)),
            m.KeepSegments: lambda: m.KeepSegments(some(small)),
            m.Pull: lambda: m.Pull(some(lambda: [oid(), small(), 1000, peer()])),
            m.ReleaseCopies: lambda: m.ReleaseCopies(some(lambda: [oid(), flag()]), some(oid)),
            m.Leaving: lambda: m.Leaving(FAR),
            m.Evacuated: lambda: m.Evacuated(FAR, small(), small(), "why"),
            m.Switch: lambda: m.Switch(bytes(8)),
            m.Carry: lambda: m.Carry(bytes(8), 0, small(), small(), flag(), peer(), peer(), b"frame"),
            m.ListObjects: lambda: m.ListObjects(small()),
            m.Objects: lambda: m.Objects(small(), some(lambda: [oid(), small(), 9, 1, 1, flag(), 0, "f", "a.py:1"])),
            m.CreateGroup: lambda: m.CreateGroup(
                small(), group(), self.rng.choice([b"", peer()]), self.rng.choice(["", "a"]),
                self.rng.choice(["PACK", "STRICT_SPREAD"]), [{"CPU": 1 + small()} for _ in range(small())],
            ),
            m.RemoveGroup: lambda: m.RemoveGroup(small(), group()),
            m.WatchGroup: lambda: m.WatchGroup(group()),
            m.GroupState: lambda: m.GroupState(group(), "CREATED", "", []),
            m.Reserve: lambda: m.Reserve(FAR + bytes(8), small(), some(lambda: [small(), CPU]), 1.0),
            m.Reserved: lambda: m.Reserved(group(), small()),
            m.Refused: lambda: m.Refused(group(), small(), shape()),
            m.Commit: lambda: m.Commit(FAR + bytes(8), small()),
            m.ReleaseBundles: lambda: m.ReleaseBundles(FAR + bytes(8), small()),
            m.AskGroup: lambda: m.AskGroup(group(), small()),
            m.BecomeActor: lambda: m.BecomeActor(shape()),
            m.Follow: lambda: m.Follow(peer()),
            m.ActorState: lambda: m.ActorState(oid(), small(), self.rng.choice([b"", peer()]), [], flag()),
            m.ActorQuery: lambda: m.ActorQuery(oid(), small() - 1),
            m.NoHandles: lambda: m.NoHandles(oid()),
            m.ShareActor: lambda: m.ShareActor(small(), oid()),
            m.KillActor: lambda: m.KillActor(oid(), flag()),
            m.NameRequest: lambda: m.NameRequest(small(), self.rng.randrange(4), "ns", self.name(), oid(), b"d"),
            m.NameReply: lambda: m.NameReply(small(), self.rng.choice([[], self.entry()])),
            m.Missing: lambda: m.Missing(some(lambda: [oid(), small(), peer()])),
            m.Remember: lambda: m.Remember(some(oid)),
            m.Forget: lambda: m.Forget(some(oid)),
            m.Replicate: lambda: m.Replicate(small(), oid(), small()),
            m.KeepReplica: lambda: m.KeepReplica(oid(), self.place()),
            m.Replicated: lambda: m.Replicated(oid(), self.rng.choice(["", "no"])),
            m.DropReplica: lambda: m.DropReplica(oid()),
            m.Seek: lambda: m.Seek(some(oid)),
            m.AskReplica: lambda: m.AskReplica(oid()),
            m.ReplicaAt: lambda: m.ReplicaAt(oid(), self.rng.choice([[], self.place()])),
            m.HoldsChecksum: lambda: m.HoldsChecksum(small()),
            m.Recount: m.Recount,
            m.AllHolds: lambda: m.AllHolds(some(lambda: [oid(), small()])),
            m.Uncounted: lambda: m.Uncounted(some(oid)),
            m.PeersDied: lambda: m.PeersDied(some(lambda: FAR + bytes([7]) * 8), flag()),
            m.HoldAtLeast: lambda: m.HoldAtLeast(small(), some(lambda: [oid(), small()])),
            m.AskBooked: lambda: m.AskBooked(small(), shape()),
            m.Booked: lambda: m.Booked(small(), some(lambda: ["task", "f", peer(), small(), small(), shape(), 1.0])),
            m.AskWhy: lambda: m.AskWhy(small(), self.rng.choice([b"", oid()]), small(), some(peer)),
            m.CancelObject: lambda: m.CancelObject(oid(), flag(), flag()),
            m.Because: lambda: m.Because(small(), "why", self.rng.randrange(3)),
            m.Outlive: m.Outlive,
            m.LeaveMesh: m.LeaveMesh,
            m.StateSaved: m.StateSaved,
            m.PoolKept: lambda: m.PoolKept(self.name(), small()),
            m.PoolRequest: lambda: m.PoolRequest(
                small(), self.rng.choice(["", "a", "b"]), "start", "stop", shape(), small(), small()
            ),
            m.Pool: lambda: m.Pool(
                self.name(), "start", "stop", shape(), small(), version=small(), keepers=some(lambda: FAR),
                hosts=[[small(), self.rng.choice(["ordered", "up", "leaving"]), 0, FAR, "", "", 0]],
            ),
        }  # fmt: skip


def mutated(rng: random.Random, value: Any) -> Any:
    """Return a value with one random mutation at any depth."""
    if isinstance(value, list) and value and rng.random() < 0.8:
        at = rng.randrange(len(value))
        how = rng.randrange(5)
        if how == 0:
            return value[:at] + value[at + 1 :]
        if how == 1:
            return [*value, rng.choice(LEAVES)]
        return [*value[:at], mutated(rng, value[at]), *value[at + 1 :]]
    if isinstance(value, dict) and value and rng.random() < 0.8:
        key = rng.choice(list(value))
        return value | rng.choice([{key: rng.choice(LEAVES)}, {7: 1}, {b"x": 1}, {key: mutated(rng, value[key])}])
    if isinstance(value, bytes) and value and rng.random() < 0.5:
        return rng.choice([value[:-1], value + b"x", value.hex(), bytes(len(value))])
    return rng.choice(LEAVES)
