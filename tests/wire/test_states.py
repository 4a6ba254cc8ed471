"""The enums whose values are sent in messages."""

import pytest

from zmesh._wire import gossip, runs, schema
from zmesh._wire.messages import waiting


@pytest.mark.parametrize(
    ("module", "enum", "released"),
    [
        (schema, schema.Status, "PENDING INLINE STORED FAILED ERROR CANCELLED RETRYABLE MANY ITEM END LOST"),
        (runs, runs.RunOutcome, "FINISHED FAILED CANCELLED DIED RUNS"),
        (waiting, waiting.WaitKind, "RUNS STUCK DEADLOCK DEADLOCK_REPORTED_ELSEWHERE"),
        (gossip, gossip.MemberState, "ALIVE SUSPECT DEAD LEAVING LEFT"),
    ],
)
def test_members_and_their_aliases_keep_their_released_values(module, enum, released):
    for value, name in enumerate(released.split()):
        assert enum[name] == getattr(module, name) == value


def test_a_parsed_row_has_a_member_state_and_rejects_unknown_states():
    row = gossip.Row(b"12345678", 0, gossip.LEAVING, "name", "10.0.0.1", 7000, {})
    node, inc, _, *rest = row.packed()
    assert gossip.parse_row(row.packed(), 1000).state is gossip.MemberState.LEAVING
    for state in (-1, 5, True, "alive", None):
        assert gossip.parse_row((node, inc, state, *rest), 1000) is None
