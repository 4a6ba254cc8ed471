"""Which members form a collective group when several programs use its name."""

import asyncio
import os

import pytest

from zmesh.util.collective._rendezvous import Rendezvous


def gather(members, timeout_s=60.0):
    """Let (scope, rank) pairs join in order. Return the scopes in each one's group, or None if it fails."""

    async def main():
        actor, calls = Rendezvous(), []
        for scope, rank in members:
            token = os.urandom(8)
            await actor.join(token, scope, [asyncio.Future()], rank, 2, "gloo")
            calls.append(asyncio.create_task(actor.exchange(token, "node", scope, timeout_s)))
            await asyncio.sleep(0.01)
        return [None if isinstance(result, str) else result for result in await asyncio.gather(*calls)]

    return asyncio.run(main())


@pytest.mark.parametrize("order", [(0, 3, 1, 2), (0, 2, 1, 3), (3, 0, 2, 1)])
def test_programs_form_their_own_groups(order):
    members = [[(b"a", 0), (b"a", 1), (b"b", 0), (b"b", 1)][index] for index in order]
    assert gather(members) == [[scope] * 2 for scope, _ in members]


def test_incomplete_groups_of_two_programs_time_out():
    assert gather([(b"a", 0), (b"b", 1)], timeout_s=0.2) == [None, None]
