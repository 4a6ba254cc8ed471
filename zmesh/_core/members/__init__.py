"""Membership: which nodes are in the mesh, learned by gossip. See docs/internals/membership.md.

With N members, these rules apply:

- Above 12 members, a node subscribes to log2 N + 4 of them: its predecessor on the ring of IDs, and a random sample.
- Heartbeats are sent once per second, and carry the node's load. Above 12 members, loads are flooded too. The start and
  end of a backlog travel at once, free resources about every N / 8 seconds, and minor changes can lag by 4 N seconds.
- Each confirmation of a suspicion shortens its timeout, down to 3 s times log10 N. A member with more recent news can
  vouch for the suspect.
- A refused connection shows that the host is up but the process is gone. Such a member is declared dead one second
  after another confirms it.
- A node that hears from fewer than half of the expected members may itself be cut off, so it withholds its accusations
  for 8 s. Under overload, it lengthens its timeouts up to fourfold. New members get a grace period.
- PUB sockets drop messages silently, so every 10 s two nodes compare fingerprints of their tables and exchange the rows
  that differ.
"""
