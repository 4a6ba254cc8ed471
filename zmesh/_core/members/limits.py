"""The parameters of the membership protocol, with their sources.

docs/internals/membership.md explains how they relate to each other.
"""

from zmesh._base.dataclass import dataclass


@dataclass(slots=True)
class GossipLimits:
    """The timeouts, size limits and counts of the gossip protocol."""

    # Heartbeats and gossip updates.

    # Interval between heartbeats. A heartbeat also carries the node's load, which other nodes use to offer it
    # resources. Source: ZeroMQ's ZRE protocol and HashiCorp's memberlist both probe once a second.
    heartbeat_s: float = 1.0
    # Random variation, as a fraction of the heartbeat interval. It keeps nodes that start together from publishing in
    # step.
    heartbeat_jitter: float = 0.1
    # Updates queued within this time are published together. Source: in simulation, an update reaches 10,000 nodes in 5
    # rounds of 20 ms.
    coalesce_s: float = 0.02
    # Maximum size of a gossip frame. All load reports sent with a heartbeat should fit in one frame, because the
    # receiver's cost depends mostly on the number of frames.
    frame_bytes_max: int = 8000
    queue_max: int = 4096  # maximum number of gossip updates waiting to be published. Source: Serf's queue cap
    # Limit on the gossip updates that a node publishes per second, so that a burst of updates cannot delay its
    # heartbeats. Source: memberlist issue 159.
    rumours_per_s: float = 200.0
    # Maximum size of a member table row, which must fit in a frame. Source: memberlist allows 512 B of metadata.
    row_bytes_max: int = 1000
    load_bytes_max: int = 600
    load_news_s: float = 1.0  # a node publishes urgent load reports at most five times in this interval
    load_changes_per_s: float = 8.0  # mesh-wide limit on the average rate of non-urgent load broadcasts
    # Interval at which a node announces its unmet resource demand again, in case a node that can serve the demand has
    # joined.
    backlog_repeat_s: float = 3.0
    # A node forwards the announcements of unmet resource demand from at most this many members at a time, for each
    # combination of job and resource shape.
    backlogs_passed_on: int = 3
    load_floods: int = 2  # a major change of load is broadcast this many times, because a PUB socket may drop a message
    # Nodes take turns to broadcast their load. A node whose load has changed only slightly broadcasts it just once in
    # this many of its turns.
    minor_change_turns: int = 32

    # The partial view: the members whose gossip a node subscribes to.
    view_all: int = 12  # in a mesh of up to this many members, each node subscribes to all others
    # In a larger mesh, each node subscribes to log2 N plus this many members. Source: HyParView's log n + c.
    view_extra: int = 4
    # Interval at which a node replaces one of its subscriptions at random. Without this, gossip would always travel
    # along the same paths.
    shuffle_s: float = 30.0
    shuffle_jitter: float = 0.5

    # Suspicion.
    silence_s: float = 3.0  # a member is pinged after at least this much silence, which is three heartbeats
    # A member counts as silent when its heartbeat is this many standard deviations later than the mean. Source: Chen,
    # Toueg, Aguilera 2002, assuming normally distributed intervals.
    silence_sigmas: float = 4.0
    ping_s: float = 0.5  # how long to wait for the reply to a ping. Source: memberlist ProbeTimeout, LAN
    # The minimum suspicion timeout is this value multiplied by log10 N. Source: memberlist's SuspicionMult is 4, but 3
    # is enough to survive a 5 s network outage.
    suspicion_s: float = 3.0
    # An unconfirmed suspicion lasts this many times the minimum timeout. Source: memberlist SuspicionMaxTimeoutMult.
    suspicion_max_factor: float = 6.0
    # The suspicion timeout reaches its minimum when this many other nodes have confirmed the suspicion. Source:
    # memberlist uses SuspicionMult minus 2.
    confirmations: int = 2
    small_mesh_members: int = 3  # in a mesh of up to this size, one confirmation suffices, if any can come
    # Suspicion timeout of a guest, a node that only connects a remote program to the mesh. It is long because a guest
    # may be changing networks, or looking for a new member to relay its traffic. A guest can ask for more, with
    # "offline_s" in its row. That applies unless its machine has closed the connection, as for a killed process.
    guest_s: float = 25.0
    fast_s: float = 1.0  # suspicion timeout if a connection was refused and another node confirms the suspicion
    vouch_s: float = 1.0  # minimum interval between reports that the same suspect is alive
    # If most monitored members are silent for this long, a node assumes that its own connection may be at fault.
    deaf_s: float = 3.0
    # If most monitored members are silent for this long, a node stops reporting members as suspected.
    withhold_suspicion_s: float = 2.0
    # If most monitored members are silent for this long, a node assumes a network partition. By then, the other members
    # have declared the node dead.
    alone_s: float = 8.0
    # The upper limit of a node's local health score. The score rises when the node appears to be slow, and lengthens
    # its timeouts. Source: Lifeguard, memberlist AwarenessMaxMultiplier.
    health_max: int = 8
    # False alarms (mistaken suspicions) and event loop lags are signs of overload. Each is remembered for this long.
    false_alarm_s: float = 20.0
    false_alarms_per_step: int = 3  # the timeout factor grows by 1 for each group of this many false alarms or lags
    overload_factor_max: int = 4  # maximum factor by which the timeouts are lengthened under overload
    # A new member has a grace period during which it is not declared dead for being silent. The period is this value
    # multiplied by the number of nodes. Source: stalls of 13 s were seen with 128 nodes.
    grace_per_member_s: float = 0.5
    grace_max_s: float = 60.0
    lag_s: float = 0.25  # an event loop delay above this worsens the node's health score

    # Anti-entropy.

    # Interval between member table comparisons, each of which costs a 2 KB digest. Source: memberlist exchanges its
    # full state every 30 s.
    anti_entropy_s: float = 10.0
    anti_entropy_jitter: float = 0.2
    ask_s: float = 1.0  # minimum interval between digests to a member whose gossip was missed
    # Interval between attempts to contact a dead member. Source: Serf uses 30 s (ReconnectInterval).
    redial_s: float = 10.0
    seed_s: float = 30.0  # interval for contacting a seed. Source: Serf
    # After a seed departs, its address is contacted frequently for this long, in case the seed restarts.
    restart_s: float = 900.0
    restart_retry_s: float = 0.5  # interval between attempts to reach a departed seed, across the whole mesh
    # How long a dead member's address is kept for reconnecting. Source: Serf ReconnectTimeout 24 h.
    dead_s: float = 86_400.0
    dead_max: int = 1000
    # How long the row of a member that has left is kept. No gossip update circulates for longer than this.
    tombstone_s: float = 3600.0
    members_max: int = 20_000  # maximum size of the member table; twice the size of the largest mesh simulated

    # Joining and leaving.
    join_retry_s: float = 1.0
    join_retry_max_s: float = 10.0
    join_backoff: float = 1.5
    join_jitter_s: float = 5.0
    # The maximum random delay before a join request is retried is this value multiplied by the number of nodes. Serving
    # 1,000 joins costs a seed 3 s of CPU time.
    join_jitter_per_member_s: float = 0.005
    # Maximum number of join requests that a seed serves per `push_pull_window_s`. Each is answered with the whole
    # member table. Source: memberlist issue 158, which set a limit of 128 after 3,000 concurrent joins proved fatal.
    push_pulls_max: int = 32
    push_pull_window_s: float = 0.5
    busy_addresses: int = 3
    rows_bytes_max: int = 48 * 1024  # member table rows are split into messages of about this size; the limit is 64 KiB
    leave_s: float = 1.0  # how long a leaving node keeps announcing its departure. Source: Serf LeavePropagateDelay
    leave_times: int = 3
