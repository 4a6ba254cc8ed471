"""A pool starts hosts although another pool or member misbehaves."""

from unittest.mock import Mock

import pytest

from tests.sim.cloud import Cloud
from tests.sim.helpers import POOL
from zmesh._wire.messages import UNIT
from zmesh._wire.messages.pools import Pool


def test_autoscaler_skips_a_pool_that_no_node_can_manage_and_scales_another():
    cloud = Cloud(0)
    for node in cloud.nodes.values():
        node.core.known["a"] = Pool("a", "start", "stop", {"CPU": UNIT}, 5, where=[("no", "host")], keepers=[bytes(8)])
    cloud.ask("seed0", **POOL)
    cloud.tasks = [300.0] * 100
    assert cloud.until(lambda: bool(cloud.started), 5.0)


@pytest.mark.parametrize("seeds", [2, 3, 4])
def test_pool_follower_that_never_acknowledges_updates_is_replaced(seeds):
    cloud = Cloud(0, seeds)
    (pool,) = cloud.ask("seed0", **POOL)
    follower = pool.keepers[1]
    cloud.nodes[follower].core.node_handlers[Pool] = Mock()
    cloud.tasks = [300.0] * 100
    cloud.run(15.0)
    assert not cloud.started
    assert cloud.until(lambda: bool(cloud.started), 10.0)
    cloud.run(5.0)
    (pool,) = cloud.ask("seed0")
    assert follower not in pool.keepers
    assert len(pool.keepers) == seeds - 1


def test_lost_pool_state_update_is_resent_to_the_follower(monkeypatch):
    cloud = Cloud(0)
    (pool,) = cloud.ask("seed0", **POOL, least=1)
    with monkeypatch.context() as patch:
        patch.setitem(cloud.nodes[pool.keepers[1]].core.node_handlers, Pool, Mock())
        cloud.run(5.0)
    assert cloud.until(lambda: bool(cloud.started), 3.0)
