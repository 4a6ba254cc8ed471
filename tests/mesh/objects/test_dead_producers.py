"""A dead worker's segments are freed while its job runs, except for those that still hold objects."""

import numpy as np
import pytest

import zmesh
from tests.until import until
from zmesh import _system
from zmesh.cluster_utils import Cluster

MB = 1 << 20


@zmesh.remote(resources={"producer": 1})
class Producer:
    def make(self, value):
        return np.full(MB - 4096, value, np.uint8)

    def put(self, value):
        return zmesh.put(self.make(value))


@zmesh.remote
class Holder:
    def keep(self, producer, refs):
        self.refs = [producer.make.remote(4), *refs]
        zmesh.wait(self.refs, num_returns=2, fetch_local=False)

    def read(self):
        return [array[-1] for array in zmesh.get(self.refs)]


@pytest.mark.parametrize("is_remote", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_killed_actor_leaves_only_the_results_that_are_still_referenced(is_remote):
    cluster = Cluster()
    try:
        for resources in [{}] * is_remote + [{"producer": 2}]:
            cluster.add_node(num_cpus=2, resources=resources)
        with zmesh.init(cluster.address):
            used = zmesh.remote(resources={"producer": 1})(lambda: zmesh.status()["store"]["used"])
            producer, holder = Producer.remote(), Holder.remote()
            owned, borrowed = producer.make.remote(1), zmesh.get(producer.put.remote(2))
            zmesh.get(holder.keep.remote(producer, [producer.make.remote(3)]))
            zmesh.wait([producer.make.remote(0) for _ in range(20)], num_returns=20, fetch_local=False)
            assert zmesh.get(used.remote()) > 20 * MB  # the actor keeps the segments for reuse
            zmesh.kill(producer)
            until(lambda: zmesh.get(used.remote()) < 5 * MB)
            assert [array[-1] for array in zmesh.get([owned, borrowed])] == [1, 2]
            assert zmesh.get(holder.read.remote()) == [4, 3]
    finally:
        cluster.shutdown()


def test_readers_unmap_the_freed_results_of_a_killed_actor():
    @zmesh.remote
    class Large:
        def make(self):
            return np.ones(8 * MB, np.uint8)

    with zmesh.init("local", num_cpus=1):
        producer = Large.remote()
        refs = [producer.make.remote() for _ in range(3)]
        kept, cached = zmesh.get(refs)[0], refs[0]._session.store._recent
        assert len(cached) == 3 * _system.CAN_RESET_MAPPINGS
        zmesh.kill(producer)
        del refs
        until(lambda: len(cached) <= 1)
        assert kept.all()
        del kept
        until(lambda: not cached)
