"""Runs a client's state machine and socket I/O in whichever thread is waiting."""
