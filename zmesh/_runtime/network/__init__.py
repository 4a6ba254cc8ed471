"""ZeroMQ sockets, within and between hosts. No other package imports zmq. See docs/internals/network.md."""
