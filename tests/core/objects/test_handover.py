"""How a departing node hands its objects over to other nodes."""

from unittest.mock import Mock

import pytest

from tests.core.actors.harness import FAR, FAR_WORKER, NODE, D
from zmesh._core.effects import Send
from zmesh._core.objects.replicas import Replicas
from zmesh._core.store.copies import Copies
from zmesh._wire.ids import node_peer, object_id
from zmesh._wire.messages import INLINE, Fetched
from zmesh._wire.messages.objects import KeepReplica, Replicated, SmallReplica

OID, VALUE, MEMBER = object_id(D, 1), (INLINE, b"value"), node_peer(FAR)
REMOTE, LOCAL = (7, 1000, FAR_WORKER), (9, 1000, NODE)


class Host:
    """A node with one other member, and one object that is either inline or stored on that member."""

    def __init__(self, inline=None):
        self.effects, self.stored = [], {}
        self.copies = Mock(Copies, location_of=self.stored.get)
        directory = Mock(small_value={OID: inline}.get, location_of={OID: REMOTE}.get)
        self.replicas = Replicas(self.effects, copies=self.copies, members={FAR: {}}, directory=directory)


def test_draining_node_sends_an_inline_value_to_another_node_in_a_message():
    host = Host(VALUE)
    host.replicas.leave([OID])
    assert (host.effects, host.replicas.complete) == ([Send(MEMBER, SmallReplica(OID, VALUE))], True)


def test_node_serves_an_inline_value_that_it_took_over_from_a_draining_node():
    host = Host()
    host.replicas.seek(D, [OID])
    host.effects.clear()
    for _ in range(2):
        host.replicas.node_handlers[SmallReplica](FAR, SmallReplica(OID, VALUE), 0)
    host.replicas.seek(D, [OID])
    assert host.effects == 2 * [Send(D, Fetched([(OID, *VALUE)]))]
    host.effects.clear()
    host.replicas.asked(FAR, OID)
    assert host.effects == [Send(MEMBER, SmallReplica(OID, VALUE))]


@pytest.mark.parametrize(("error", "counts"), [("", (1, 0)), ("the store is full", (0, 1))])
def test_draining_node_fetches_remote_data_before_replicating_it_to_another_node(error, counts):
    host = Host()
    host.replicas.leave([OID])
    host.copies.keep.assert_called_once_with(OID, *REMOTE)
    assert (host.effects, host.replicas.complete) == ([], False)
    host.stored[OID] = LOCAL
    host.replicas.copied(OID, "")
    assert (host.effects, host.replicas.complete) == ([Send(MEMBER, KeepReplica(OID, LOCAL))], False)
    host.replicas.replicated(FAR, OID, error)
    assert (host.replicas.count_copied(), host.replicas.complete) == (counts, True)


def test_draining_node_skips_an_object_that_is_freed_while_being_fetched():
    host = Host()
    host.replicas.leave([OID])
    host.replicas.freed(OID)
    assert host.replicas.copied(OID, "")
    assert (host.effects, host.replicas.complete) == ([], True)


def test_existing_replica_is_confirmed_without_a_second_transfer():
    host = Host()
    host.replicas.keep(OID, REMOTE)
    host.stored[OID] = LOCAL
    host.replicas.keep(OID, REMOTE, FAR)
    assert (host.effects, host.copies.keep.call_count) == ([Send(MEMBER, Replicated(OID, ""))], 1)
