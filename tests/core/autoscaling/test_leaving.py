"""The last node that can stop the hosts of a pool leaves while the stop command fails."""

import pytest

from tests.sim.cloud import Cloud
from tests.sim.helpers import POOL


@pytest.mark.parametrize("still_fails", [False, True])
def test_failed_stop_command_is_retried_once_and_then_abandoned(still_fails):
    cloud = Cloud(1, 1)
    cloud.ask("seed0", **POOL, least=1)
    cloud.run(100.0)
    cloud._failing = 1.0
    cloud.ask("seed0", **POOL)
    assert cloud.until(lambda: "still cost money" in cloud.ask("seed0")[0].why, 300.0)
    cloud._failing = float(still_fails)
    pools = next(iter(cloud.nodes.values())).core
    pools.leave()
    assert pools.stopping()
    assert cloud.until(lambda: not pools.stopping(), 20.0)
    assert len(pools.abandoned()) == len(cloud.running) == still_fails
