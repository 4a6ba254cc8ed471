"""The data plane, from a socket to the user's code: each host's listener, and the replicas with their HTTP servers.

It builds on `_routing`, and does not import `_controller`.

There is no proxy, because a hop between processes costs several times as much as a small request. The price is that a
replica owns the client's connection, which another must take over if it dies (failover.py). This is why Serve has its
own HTTP protocol, and uses uvicorn's only for WebSockets and as an oracle in tests.
"""
