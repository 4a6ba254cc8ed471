"""The parameters of the membership protocol, with their sources.

docs/internals/gossip.md explains how they fit.
"""

from zmesh._base.dataclass import dataclass


@dataclass(slots=True)
class GossipLimits:
    """The timeouts, size limits and counts of the gossip protocol."""

    # Heartbeats and gossip updates.

    # A heartbeat also carries the node's load, for work stealing. Source: ZRE and memberlist probe once a second.
    heartbeat_s: float = 1.0
    heartbeat_jitter: float = 0.1  # fraction of the interval, so that publishers that start together drift apart
    # Updates queued within this time are published together. Source: in simulation, an update reaches 10,000 nodes in 5
    # rounds of 20 ms.
    coalesce_s: float = 0.02
    # Large enough for the load reports sent with one heartbeat, since the receiver's cost is mostly per frame.
    frame_bytes_max: int = 8000
    queue_max: int = 4096  # gossip updates waiting to be published. Source: Serf's queue cap
    # Gossip updates that one node may publish, so that a burst cannot starve heartbeats. Source: memberlist #159.
    rumours_per_s: float = 200.0
    row_bytes_max: int = 1000  # so that a row fits in a frame. Source: memberlist allows 512 B of meta
    load_bytes_max: int = 600
    load_news_s: float = 1.0  # a node publishes urgent load reports at most five times in this interval
    load_changes_per_s: float = 8.0  # mesh-wide limit on the average rate of non-urgent load broadcasts
    # How often a node repeats its announcement of unmet demand, because a node that can serve it may have joined.
    backlog_repeat_s: float = 3.0
    # How many announcements of unmet demand a node forwards at a time for the same job and resource shape.
    backlogs_passed_on: int = 3
    load_floods: int = 2  # a major change of load is broadcast this many times, because PUB may drop a message
    # Nodes take turns to broadcast their load; a minor change is sent in only one of this many turns.
    minor_change_turns: int = 32

    # The partial view: the members whose gossip a node subscribes to.
    view_all: int = 12  # up to this many members, each subscribes to all others
    # In a larger mesh, each node subscribes to log2 N plus this many members. Source: HyParView's log n + c.
    view_extra: int = 4
    shuffle_s: float = 30.0  # interval for replacing a random member of the view; PUB has no other randomness
    shuffle_jitter: float = 0.5

    # Suspicion.
    silence_s: float = 3.0  # a member is pinged after at least this much silence, which is three heartbeats
    # Standard deviations above the mean heartbeat interval. Source: Chen, Toueg, Aguilera 2002, as a normal tail.
    silence_sigmas: float = 4.0
    ping_s: float = 0.5  # Source: memberlist ProbeTimeout, LAN
    # The minimum suspicion timeout is this times log10 N. Source: memberlist's SuspicionMult is 4, but 3 also survives
    # a 5 s network outage.
    suspicion_s: float = 3.0
    suspicion_max_factor: float = 6.0  # Source: memberlist SuspicionMaxTimeoutMult
    # A suspicion's timeout reaches its minimum when this many other nodes confirm it. Source: memberlist SuspicionMult
    # - 2.
    confirmations: int = 2
    small_mesh_members: int = 3  # a mesh of up to this size needs no confirmations
    # Suspicion timeout of a remote client's node, which may be changing networks or finding a new relay.
    guest_s: float = 25.0
    fast_s: float = 1.0  # suspicion timeout if a connection was refused and another node confirms
    vouch_s: float = 1.0  # minimum interval between reports that the same suspect is alive
    deaf_s: float = 3.0  # a node that misses most of its publishers for this long suspects its own connectivity
    withhold_suspicion_s: float = 2.0  # after missing most publishers for this long, a node stops suspecting others
    # After missing most publishers for this long, a node assumes that it is partitioned: the others have declared it
    # dead by then.
    alone_s: float = 8.0
    health_max: int = 8  # Source: Lifeguard, memberlist AwarenessMaxMultiplier
    false_alarm_s: float = 20.0  # how long a false alarm or an event loop lag is remembered
    false_alarms_per_step: int = 3  # this many false alarms or lags indicate overload, and add 1 to the timeout factor
    overload_factor_max: int = 4  # maximum factor by which false alarms and lags lengthen the timeouts
    # A new member's grace period is this times the size of the mesh. Source: 13 s stalls at 128 nodes.
    grace_per_member_s: float = 0.5
    grace_max_s: float = 60.0
    lag_s: float = 0.25  # an event loop delay above this worsens the node's health score

    # Anti-entropy.

    # Interval between member table comparisons, each of which costs a 2 KB digest. Source: memberlist exchanges its
    # full state every 30 s.
    anti_entropy_s: float = 10.0
    anti_entropy_jitter: float = 0.2
    ask_s: float = 1.0  # minimum interval between digests to a member whose gossip was missed
    redial_s: float = 10.0  # interval for contacting a dead member. Source: Serf ReconnectInterval 30 s, shortened
    seed_s: float = 30.0  # interval for contacting a seed. Source: Serf
    restart_s: float = 900.0  # after a seed has gone, it is tried more often for this time
    restart_retry_s: float = 0.5  # interval between attempts to reach a departed seed, across the whole mesh
    # How long a dead member's address is kept for reconnecting. Source: Serf ReconnectTimeout 24 h.
    dead_s: float = 86_400.0
    dead_max: int = 1000
    tombstone_s: float = 3600.0  # how long a LEFT row is kept; no gossip update circulates longer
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
