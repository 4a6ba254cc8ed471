"""Programs share the names of their actors only if these are detached, or if they choose one namespace."""

import subprocess
import sys

import pytest

import zmesh
from zmesh.cluster_utils import Cluster
from zmesh.exceptions import ActorAlreadyExistsError

OTHER = """
import sys, zmesh
zmesh.init(sys.argv[1], namespace=sys.argv[2] or None)
for name in "own", "lasting":
    print(zmesh.get(zmesh.remote(list).options(name=name, get_if_exists=True).remote().__len__.remote()))
"""


@pytest.mark.parametrize(("namespace", "lengths"), [(None, ["0", "2"]), ("default", ["1", "2"])])
def test_another_program_finds_an_actor_that_is_not_detached_only_in_a_chosen_namespace(namespace, lengths):
    cluster = Cluster(initialize_head=True, head_node_args={"num_cpus": 2})
    try:
        zmesh.init(cluster.address, namespace=namespace)
        factory = zmesh.remote(list)
        own = factory.options(name="own").remote([1])
        lasting = factory.options(name="lasting", lifetime="detached").remote([1, 2])
        assert zmesh.get(zmesh.remote(lambda: [*map(zmesh.get_actor, ("own", "lasting"))]).remote()) == [own, lasting]
        for name, lifetime in ("own", "detached"), ("lasting", None):
            with pytest.raises(ActorAlreadyExistsError):
                factory.options(name=name, lifetime=lifetime).remote()
        assert zmesh.util.list_named_actors() == ["lasting", "own"]
        command = [sys.executable, "-c", OTHER, cluster.address, namespace or ""]
        assert subprocess.check_output(command, text=True, timeout=60).split() == lengths
    finally:
        zmesh.shutdown()
        cluster.shutdown()
