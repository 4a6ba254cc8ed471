"""The number of hosts that an autoscaling pool starts for a queue of pending jobs."""

import pytest

from zmesh._core.autoscaling.policy import Stall, review
from zmesh._jobs.backlogs import backlogs_of
from zmesh._jobs.record import Order, Record
from zmesh._wire.messages import UNIT
from zmesh._wire.messages.pools import Pool


@pytest.mark.parametrize(("started_s", "num_cpus", "hosts"), [(1060.0, 1, 1), (1000.0, 1, 10), (1060.0, 2, 10)])
def test_a_pool_starts_hosts_for_all_pending_jobs_only_if_the_queue_is_stalled(started_s, num_cpus, hosts):
    waiting = [Record(Order(f"job{index}", "", "true", num_cpus=1, submitted_s=1000.0)) for index in range(80)]
    running = Record(Order("running", "", "true", num_cpus=num_cpus), started_s=started_s)
    backlogs = backlogs_of(waiting, [running, *waiting], 1061.0)
    stalls = [Stall({"CPU": UNIT}, backlog.stalled_s, backlog.waiting) for backlog in backlogs]
    pool = Pool("spot", "start", "stop", {"CPU": 8 * UNIT}, 50)
    assert len(review(pool, [], [], 1061, stalls=stalls).hosts) == hosts
