"""Workers of a pool that are actors, on any host. A call runs at most once, and in the main thread of a process."""
