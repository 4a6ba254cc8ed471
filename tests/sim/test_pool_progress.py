"""A pool starts hosts although another pool or member misbehaves."""

from tests.sim.cloud import Cloud
from tests.sim.helpers import POOL
from zmesh._wire.messages import UNIT
from zmesh._wire.messages.pools import Pool


def test_work_is_not_left_to_a_pool_that_no_node_can_lead():
    cloud = Cloud(0)
    for node in cloud.nodes.values():
        node.core.known["a"] = Pool("a", "start", "stop", {"CPU": UNIT}, 5, where=[("no", "host")], keepers=[bytes(8)])
    cloud.ask("seed0", **POOL)
    cloud.tasks = [300.0] * 100
    assert cloud.until(lambda: bool(cloud.started), 5.0)
