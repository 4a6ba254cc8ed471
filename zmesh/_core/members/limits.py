"""The parameters of the membership protocol, with their sources.

docs/internals/membership.md explains how they fit.
"""

from zmesh._base.dataclass import dataclass


@dataclass(slots=True)
class GossipLimits:
    """Seconds, bytes and counts."""

    # Heartbeats and rumours.
    heartbeat_s: float = 1.0  # Source: ZRE and memberlist probe once a second; load for stealing rides on it
    heartbeat_jitter: float = 0.1  # of the interval: publishers that started together drift apart
    coalesce_s: float = 0.02  # Source: simulated floods of 20 ms rounds reach all in 5 rounds at 10,000 nodes
    frame_bytes_max: int = 8000  # holds the loads of a heartbeat: a receiver pays mostly for each frame
    queue_max: int = 4096  # rumours waiting. Source: Serf's queue cap
    rumours_per_s: float = 200.0  # published by one node; Source: memberlist #159, a storm must not starve heartbeats
    row_bytes_max: int = 1000  # a rumour with it fits a frame. Source: memberlist allows 512 B of meta
    load_bytes_max: int = 600
    load_news_s: float = 1.0  # urgent loads of one node are flooded so often at most
    load_changes_per_s: float = 8.0  # other changes of load that the whole mesh floods, on average at most
    backlog_repeat_s: float = 3.0  # a backlog is flooded again so often: a node that could serve it may have come
    backlogs_passed_on: int = 3  # at a time by one node, of members that lack the same for the same program
    load_floods: int = 2  # times that such a change is flooded, as PUB may drop one
    minor_change_turns: int = 32  # a node floods a minor change of its load in only one of this many turns

    # The partial view.
    view_all: int = 12  # up to this many members, each subscribes to all others
    view_extra: int = 4  # log2 N + this above. Source: HyParView's log n + c
    shuffle_s: float = 30.0  # one slot of the view is drawn anew: a PUB has no other randomness
    shuffle_jitter: float = 0.5

    # Suspicion.
    silence_s: float = 3.0  # three heartbeats
    silence_sigmas: float = 4.0  # beyond the mean of the gaps. Source: Chen, Toueg, Aguilera 2002, as a normal tail
    ping_s: float = 0.5  # Source: memberlist ProbeTimeout, LAN
    suspicion_s: float = 3.0  # times log10 N. Source: memberlist SuspicionMult 4; 3 survives a blackout of 5 s too
    suspicion_max_factor: float = 6.0  # Source: memberlist SuspicionMaxTimeoutMult
    confirmations: int = 2  # that bring the timer down to its least. Source: memberlist SuspicionMult - 2
    lonely_members: int = 3  # up to so many members there are too few to confirm
    guest_s: float = 25.0  # timer of a guest: a laptop changes its network, or looks for another relay
    fast_s: float = 1.0  # timer if a redial was refused and another node agrees
    vouch_s: float = 1.0  # between two vouchings for one member
    deaf_s: float = 3.0  # without hearing half of the sources
    hard_of_hearing_s: float = 2.0  # from here on a node keeps its suspicions to itself
    alone_s: float = 8.0  # and here it assumes that it is alone: the others have given it up by now
    health_max: int = 8  # Source: Lifeguard, memberlist AwarenessMaxMultiplier
    false_alarm_s: float = 20.0  # a suspect that turned out to be alive, or a lag, is remembered so long
    false_alarms_per_step: int = 3  # this many add one more timeout period, as the mesh is overloaded
    patience_max: int = 4  # times the usual
    grace_per_member_s: float = 0.5  # grace period of a new member. Source: 13 s stalls at 128 nodes
    grace_max_s: float = 60.0
    lag_s: float = 0.25  # of the loop, above which this node doubts itself

    # Repair.
    anti_entropy_s: float = 10.0  # a digest costs 2 KB; Source: memberlist's push-pull is 30 s, of everything
    anti_entropy_jitter: float = 0.2
    ask_s: float = 1.0  # between two digests because of gaps
    redial_s: float = 10.0  # one dead member. Source: Serf ReconnectInterval 30 s, quicker
    seed_s: float = 30.0  # one seed. Source: Serf
    restart_s: float = 900.0  # after a seed has gone, it is tried more often for this time
    restart_knock_s: float = 0.5  # between those attempts, of all members together
    dead_s: float = 86_400.0  # endpoints are kept for redialing. Source: Serf ReconnectTimeout 24 h
    dead_max: int = 1000
    tombstone_s: float = 3600.0  # that a member left is remembered so long: no rumour lives longer
    members_max: int = 20_000  # twice the largest mesh simulated

    # Joining and leaving.
    join_retry_s: float = 1.0
    join_retry_max_s: float = 10.0
    join_backoff: float = 1.5
    join_jitter_s: float = 5.0
    join_jitter_per_member_s: float = 0.005  # 1,000 nodes joining one seed cost it 3 s of CPU
    push_pulls_max: int = 32  # served in a window. Source: memberlist #158, 128 at once after 3,000 were deadly
    push_pull_window_s: float = 0.5
    busy_addresses: int = 3
    rows_bytes_max: int = 48 * 1024  # of one message; the gossip sockets take 64 KiB
    leave_s: float = 1.0  # Source: Serf LeavePropagateDelay
    leave_times: int = 3
