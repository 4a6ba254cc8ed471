"""The caller's side: routes requests from a handle to a replica. It imports neither `_server` nor `_controller`.

A caller counts only its own calls, so the replica enforces its limit again. A stopping replica rejects calls with
RetiredError, which is always safe to retry.
"""
