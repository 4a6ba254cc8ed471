"""Drives a client's state machine and sockets under one lock, in any waiting thread. See docs/internals/session.md."""
