"""The parameters of the membership protocol, with their sources.

docs/internals/gossip.md explains how they fit.
"""

from zmesh._base.dataclass import dataclass


@dataclass(slots=True)
class GossipLimits:
    """Seconds, bytes and counts."""

    # Heartbeats and rumours.
    heartbeat_s: float = 1.0  # also carries the load, for work stealing. Source: ZRE and memberlist probe once a second
    heartbeat_jitter: float = 0.1  # fraction of the interval, so that publishers that start together drift apart
    coalesce_s: float = 0.02  # Source: simulated floods of 20 ms rounds reach all in 5 rounds at 10,000 nodes
    frame_bytes_max: int = 8000  # fits the loads sent with one heartbeat; the receiver's cost is mostly per frame
    queue_max: int = 4096  # rumours waiting. Source: Serf's queue cap
    rumours_per_s: float = 200.0  # published by one node; Source: memberlist #159, a storm must not starve heartbeats
    row_bytes_max: int = 1000  # so that a row fits in a frame. Source: memberlist allows 512 B of meta
    load_bytes_max: int = 600
    load_news_s: float = 1.0  # a node publishes urgent loads at most five times in this interval
    load_changes_per_s: float = 8.0  # mesh-wide limit on the average rate of non-urgent load floods
    backlog_repeat_s: float = 3.0  # interval for repeating a backlog, because a node that can serve it may have joined
    backlogs_passed_on: int = 3  # concurrent backlogs of the same program and shape that one node forwards
    load_floods: int = 2  # times that a major change of load is flooded, because PUB may drop one
    minor_change_turns: int = 32  # a node floods a minor change of its load in only one of this many turns

    # The partial view.
    view_all: int = 12  # up to this many members, each subscribes to all others
    view_extra: int = 4  # a larger mesh has views of log2 N plus this. Source: HyParView's log n + c
    shuffle_s: float = 30.0  # interval for replacing a random member of the view; PUB has no other randomness
    shuffle_jitter: float = 0.5

    # Suspicion.
    silence_s: float = 3.0  # three heartbeats
    # Standard deviations above the mean heartbeat interval. Source: Chen, Toueg, Aguilera 2002, as a normal tail.
    silence_sigmas: float = 4.0
    ping_s: float = 0.5  # Source: memberlist ProbeTimeout, LAN
    suspicion_s: float = 3.0  # times log10 N. Source: memberlist SuspicionMult 4; 3 survives a blackout of 5 s too
    suspicion_max_factor: float = 6.0  # Source: memberlist SuspicionMaxTimeoutMult
    confirmations: int = 2  # needed to reach the minimum timeout. Source: memberlist SuspicionMult - 2
    small_mesh_members: int = 3  # a mesh of up to this size needs no confirmations
    guest_s: float = 25.0  # suspicion timeout of a guest, which may be changing networks or finding a new relay
    fast_s: float = 1.0  # suspicion timeout if a connection was refused and another node confirms
    vouch_s: float = 1.0  # minimum interval for vouching for the same member
    deaf_s: float = 3.0  # a node that misses most of its publishers for this long considers itself deaf
    withhold_suspicion_s: float = 2.0  # after missing most publishers for this long, a node stops suspecting others
    alone_s: float = 8.0  # after this long it assumes that it is partitioned: the others have declared it dead by now
    health_max: int = 8  # Source: Lifeguard, memberlist AwarenessMaxMultiplier
    false_alarm_s: float = 20.0  # how long a false alarm or an event loop lag is remembered
    false_alarms_per_step: int = 3  # this many add one more timeout period, as the mesh is overloaded
    overload_factor_max: int = 4  # maximum factor by which they lengthen the timeouts
    grace_per_member_s: float = 0.5  # grace period of a new member. Source: 13 s stalls at 128 nodes
    grace_max_s: float = 60.0
    lag_s: float = 0.25  # an event loop delay above this worsens the node's health score

    # Anti-entropy.
    anti_entropy_s: float = 10.0  # a digest costs 2 KB; Source: memberlist's push-pull is 30 s, of everything
    anti_entropy_jitter: float = 0.2
    ask_s: float = 1.0  # minimum interval between digests to a member whose gossip was missed
    redial_s: float = 10.0  # interval for contacting a dead member. Source: Serf ReconnectInterval 30 s, shortened
    seed_s: float = 30.0  # interval for contacting a seed. Source: Serf
    restart_s: float = 900.0  # after a seed has gone, it is tried more often for this time
    restart_retry_s: float = 0.5  # interval between those attempts, across the whole mesh
    dead_s: float = 86_400.0  # endpoints are kept for redialing. Source: Serf ReconnectTimeout 24 h
    dead_max: int = 1000
    tombstone_s: float = 3600.0  # how long a LEFT row is kept; no rumour circulates longer
    members_max: int = 20_000  # twice the largest mesh simulated

    # Joining and leaving.
    join_retry_s: float = 1.0
    join_retry_max_s: float = 10.0
    join_backoff: float = 1.5
    join_jitter_s: float = 5.0
    join_jitter_per_member_s: float = 0.005  # 1,000 nodes joining one seed cost it 3 s of CPU
    # Joins served per window. Source: memberlist #158, which set a limit of 128 after 3,000 concurrent ones proved
    # fatal.
    push_pulls_max: int = 32
    push_pull_window_s: float = 0.5
    busy_addresses: int = 3
    rows_bytes_max: int = 48 * 1024  # per message; the gossip sockets accept 64 KiB
    leave_s: float = 1.0  # Source: Serf LeavePropagateDelay
    leave_times: int = 3
