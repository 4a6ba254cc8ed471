"""The event loop of a node."""

from unittest.mock import Mock

import pytest

from zmesh._runtime.node.main import Node


@pytest.fixture
def node():
    return Mock(_running=True, _fatal_error="", _notice="")


def test_node_shuts_down_without_delay_when_stopped_by_a_timer_or_message(node):
    node._work.side_effect = lambda: Node._stop(node)
    Node.run(node)
    node._sleep.assert_not_called()
    node._leave.assert_called_once()


def test_node_exits_without_delay_after_a_fatal_error(node):
    node._work.side_effect = lambda: node.configure_mock(_fatal_error="broken")
    with pytest.raises(SystemExit, match="broken"):
        Node.run(node)
    node._sleep.assert_not_called()
