"""Routes that change while a request waits for a replica."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from zmesh.serve._server.route_table import RouteTable


@pytest.mark.parametrize(("prefix", "expected"), [("/", "own-socket"), ("/elsewhere", None)])
def test_a_waiting_request_goes_to_the_new_owner_of_its_path(prefix, expected):
    own = SimpleNamespace(prefix=prefix, sockets=["own-socket"], created_at=0.0)
    shop = SimpleNamespace(prefix="/shop", sockets=[], created_at=0.0, controller=Mock(), ingress="Shop")

    async def delete_shop():
        router.table = {"own": own}

    router = SimpleNamespace(table={"own": own, "shop": shop}, next_table=delete_shop)
    assert asyncio.run(RouteTable(router, "own", prefix).wait_for_replica("/shop")) == expected
