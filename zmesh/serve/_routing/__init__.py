"""The caller's side: routes requests from a handle to a replica. It imports neither `_server` nor `_controller`."""
