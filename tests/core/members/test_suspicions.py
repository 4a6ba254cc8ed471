"""How reports about a suspected member change the time at which it is declared dead."""

from unittest.mock import MagicMock, Mock

from zmesh._core.members.failure_detector import FailureDetector
from zmesh._core.members.limits import GossipLimits
from zmesh._core.members.suspicions import Suspicions
from zmesh._core.timers import Timers


def test_refused_connection_to_a_suspected_node_is_gossiped_once_and_speeds_up_failure_detection():
    limits, timers, sender, died = GossipLimits(), Timers(), Mock(), Mock()
    row, members = Mock(node=b"suspect.", inc=0, relay=b""), MagicMock(living=100)
    members[row.node].row = row
    suspicions = Suspicions(members, FailureDetector(limits), limits, timers, sender, died)
    for index in range(limits.confirmations + 1):
        suspicions.accused(row, b"member.%d" % index, 0, False, 0.0)
    sender.reset_mock()
    for accuser in (b"witness1", b"witness2"):
        suspicions.accused(row, accuser, 0, True, 0.0)
    sender.spread.assert_called_once()
    timers.tick(limits.fast_s)
    died.assert_called_once_with(row, limits.fast_s, "its port is closed")
