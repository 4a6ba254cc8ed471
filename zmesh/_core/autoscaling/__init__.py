"""Autoscaling of pools of hosts.

docs/operations/autoscaling.md has the rules for users. A host passes through these states:

    ORDERED --joins--> UP --idle or surplus--> LEAVING --has left--> STOPPING --`stop` succeeds--> removed

A host that is late, no longer needed or dead goes directly to STOPPING, and returns to UP if it joins after all.

- `start` never runs twice for one host. It need not be idempotent, and one that fails may have created a machine.
  Another attempt is a new host, so `max` bounds the machines, and each gets its `stop`.
- `stop` waits for a running `start`, because it could otherwise find nothing to stop.
- A full pool waits for a dead host, which may only be unreachable. Stopping it sooner could destroy its work, and
  starting another first would exceed `max`.
- Clients report their queued work, because the number of workers that they request is capped by the size of the mesh.
- A follower that was replaced for its silence may not learn of that before the leader dies. It then takes over with an
  outdated record, as if all three had died.
"""
