"""The data plane, from a socket to the user's code: each host's listener, and the replicas with their HTTP servers.

It builds on `_routing`, and does not import `_controller`.
"""
