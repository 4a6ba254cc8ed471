"""State machines without I/O. They receive messages and the current time, and return effects."""
