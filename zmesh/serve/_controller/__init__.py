"""The control plane: decides how many replicas each host runs, and starts, monitors and stops them.

It builds on `_server` and `_routing`, which do not import it.

Nothing is stored on disk, and the state is eventually consistent. Flags only ever become true, and the highest version
wins. The leader reduces no host's share until all hosts have acknowledged its last decision, so stale reports can cause
a temporary surplus of replicas, but not a shortage. A restarted controller recovers the options from its listener. A
restarted listener gets its socket back from the replicas, and its table from the controllers.

If resources or labels may rule out some host, all hosts get a controller, because the leader learns that a host is
unsuitable only by trying it.
"""
