"""Keeps detached actors and placement groups alive when their node is gone.

Detached groups, and detached actors that may restart on another node, are *durable*. Each has a record that is
replicated like that of a job, but only in memory. When its node is gone, the leader assigns the next attempt, and that
host's supervisor starts a new owner. Callers keep their calls queued, read the new ID from the record, and continue as
after any restart. `zmesh.kill` and `remove_placement_group` first set the record's `stop` flag, so that no later
failure undoes them.

- An actor's ID contains the key of its record, so handles compare equal across moves. One byte of the key is a hash of
  the name and selects the holders, so a lookup by name can find the record during a move.
- A group keeps its whole ID, because resource names contain it. Its next coordinator takes over the recorded
  reservations without stopping their work.
- A minority of the hosts fails over only if a program asks for the actor. A strict quorum would stop a mesh of two.
- After a partition, the name registry and the records may prefer different instances. Both then exit as *superseded*,
  which starts another attempt without using a restart.
"""
