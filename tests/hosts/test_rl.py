"""Learners on two hosts, one of which fails."""

import pytest

from tests.hosts.cluster import Cluster
from tests.hosts.namespaces import why_not

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_not()), reason=why_not() or "namespaces are permitted")]

PROGRAM = """
from zmesh import rl

def run(after_first=lambda: None, **options):
    config = rl.PPOConfig().environment("CartPole-v1").set(seed=0, train_batch_size=128, num_epochs=2, **options)
    with config.build_algo() as algo:
        algo.train()
        group = algo._learner_group
        nodes = sorted(zmesh.get(actor.process_info.remote()).node for actor in getattr(group, "_actors", ()))
        after_first()
        restarts = algo.train()["num_learner_restarts"]
    logits = algo.get_module().forward_inference({"obs": np.eye(4, dtype=np.float32)})["action_dist_inputs"]
    return {"logits": logits.ravel().tolist(), "nodes": nodes, "restarts": restarts}

zmesh.init()
"""


@pytest.mark.expects_warnings("rl.unused_gpu", "rl.restart")  # the GPU is only declared, and a host is killed
def test_learners_can_use_a_remote_gpu_and_data_parallel_training_survives_a_host_failure():
    with Cluster(2, store="100M") as cluster:
        cluster.up(0, None, "--trusted-network")
        cluster.up(1, 0, "--num-gpus", "1", "--trusted-network")
        cluster.await_members(0, 2)
        nodes = [cluster.node_id(host) for host in (0, 1)]
        runs = (
            "run(), run(num_learners=1, num_gpus_per_learner=1), "
            f"run(num_learners=2, after_first=lambda: os.kill({cluster.pid(1)}, signal.SIGKILL))"
        )
        alone, on_gpu, shared = cluster.ask(0, f"{PROGRAM}\nprint(json.dumps([{runs}]))", seconds=600)
    assert on_gpu["nodes"] == nodes[1:]
    assert shared["nodes"] == sorted(nodes)
    assert shared["restarts"] >= 1
    assert shared["logits"] == pytest.approx(alone["logits"], abs=1e-5)
