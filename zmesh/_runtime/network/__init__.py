"""ZeroMQ sockets, within and between hosts. No other package imports zmq.

docs/internals/protocol.md lists the connections. These are the reasons for their less obvious settings:

- Local and control sockets have no high-water marks. Credit and the link's window bound the data in flight, and a full
  queue would block or drop messages. Gossip has one, since anti-entropy recovers what is dropped.
- Local sockets linger, so that an exiting process delivers its last results. `send` returns before the data has left,
  however, so a result that is sent just before a crash can be lost.
- With ROUTER_MANDATORY, sending to a vanished peer is an error instead of a partial message. The error is ignored,
  because the death is reported separately.
- With IMMEDIATE, a send to another host fails without a connection, instead of reaching the next process that listens
  at that address.
- The loop that owns the sockets also handles their ZAP requests. A separate thread could die, and libzmq admits every
  connection if nothing handles them.

A slow link has one connection for object data, because with several, every chunk would take longer to arrive.
"""
