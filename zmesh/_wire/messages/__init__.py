"""All messages between a node and its clients, between these, and between nodes; zmesh/_wire/codec.py packs them.

Each stands in the module of its room, with its code and what its fields may hold; docs/internals/protocol.md prints
them, and tells their story. Links on a host (every link is FIFO, and loses nothing while both ends live):

    client -> node    its DEALER to the node's ROUTER; the node answers on the same connection
    thief  -> victim  the worker's DEALER to the client's ROUTER; the victim answers on the same connection

To a peer on another host, the same messages travel through the two nodes: a PeerID begins with the NodeID of its host,
and between two nodes runs a reliable link (_core/links/reliable_link.py). So a thief may serve a victim far away.

A *client* is a process that may submit tasks: a driver or a worker. Fields are only ever appended, with a default, so
that a process of an older minor version can still read the ones it knows.
"""

from zmesh._wire.messages.actors import *
from zmesh._wire.messages.groups import *
from zmesh._wire.messages.links import *
from zmesh._wire.messages.monitoring import *
from zmesh._wire.messages.nodes import *
from zmesh._wire.messages.objects import *
from zmesh._wire.messages.output import *
from zmesh._wire.messages.pools import *
from zmesh._wire.messages.store import *
from zmesh._wire.messages.tasks import *
from zmesh._wire.messages.waiting import *
from zmesh._wire.schema import *
