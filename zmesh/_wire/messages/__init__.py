"""All messages that nodes and clients send to one another. zmesh/_wire/codec.py encodes them.

Each subsystem has a module that declares the codes and field types of its messages. docs/internals/protocol.md
shows some exchanges. A host has two kinds of links. Both are FIFO, and lossless while both ends are alive:

    client -> node    its DEALER to the node's ROUTER; the node replies on the same connection
    thief  -> victim  the worker's DEALER to the client's ROUTER; the victim replies on the same connection

Messages for a peer on another host are routed through both nodes: a PeerID begins with the NodeID of its host, and
nodes are connected by reliable links (_core/links/reliable_link.py). A worker (the thief) can therefore run the tasks
of a remote client (the victim).

A *client* is a process that may submit tasks: a driver or a worker.
"""

from zmesh._wire.messages.actors import *
from zmesh._wire.messages.files import *
from zmesh._wire.messages.groups import *
from zmesh._wire.messages.links import *
from zmesh._wire.messages.monitoring import *
from zmesh._wire.messages.nodes import *
from zmesh._wire.messages.objects import *
from zmesh._wire.messages.output import *
from zmesh._wire.messages.pools import *
from zmesh._wire.messages.shares import *
from zmesh._wire.messages.store import *
from zmesh._wire.messages.tasks import *
from zmesh._wire.messages.waiting import *
from zmesh._wire.schema import *
