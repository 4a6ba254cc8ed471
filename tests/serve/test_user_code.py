"""The context and the threads in which a replica runs the user's code."""

import asyncio

import pytest

from zmesh.serve._routing import event_loop
from zmesh.serve.context import ReplicaContext


def test_replica_id_has_the_same_fields_as_in_ray() -> None:
    replica = ReplicaContext("shop", "Model", "Model#1").replica_id
    assert replica.unique_id == "Model#1"
    assert replica.deployment_id == ("Model", "shop")


def test_a_synchronous_function_that_raises_stop_iteration_fails_its_request() -> None:
    with pytest.raises(RuntimeError, match="StopIteration"):
        asyncio.run(asyncio.wait_for(event_loop.in_thread(next, iter(())), 5))
