"""The node process: one thread that executes the decisions of the node's state machine.

The node is a separate process, because a thread in a busy Python program would respond too slowly. Helper threads do
the work that would block its loop: freeing large segments, spilling, and transferring objects.

Failure detection within a host needs no heartbeats. The node and each driver watch each other's process, and the fork
server reports the exits of workers.
"""
