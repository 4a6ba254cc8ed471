"""One lock around a core and its sockets; the thread that waits drives them. See docs/internals/session.md."""
