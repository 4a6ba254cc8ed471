"""`bundle_label_selector` restricts the nodes of a placement group's bundles."""

import time

import pytest

import zmesh
from zmesh.exceptions import ConfigError, PlacementGroupUnschedulableError
from zmesh.util import placement_group


def test_a_bundle_is_placed_only_on_a_matching_node():
    with zmesh.init("local", num_cpus=2, labels={"zone": "a"}):
        matching, other = (
            placement_group([{"CPU": 1}], bundle_label_selector=[{"zone": text}]) for text in ("a", "!a")
        )
        ready, _ = zmesh.wait(ray_waitables=[matching.ready()])
        assert zmesh.get(object_refs=ready) == [matching]
        with pytest.raises(PlacementGroupUnschedulableError, match="label zone not in"):
            zmesh.get(other.ready())
        with pytest.raises(ConfigError, match="for each bundle"):
            placement_group([{"CPU": 1}], bundle_label_selector=[{}, {}])


def test_tasks_run_concurrently_in_a_bundle_with_a_selector(tmp_path):
    @zmesh.remote
    def meet(own, other):
        (tmp_path / own).touch()
        while not (tmp_path / other).exists():
            time.sleep(0.01)
        return own

    with zmesh.init("local", num_cpus=2, labels={"zone": "a"}):
        group = placement_group([{"CPU": 2}], bundle_label_selector=[{"zone": "a"}])
        zmesh.get(group.ready())
        meet = meet.options(placement_group=group)
        assert zmesh.get([meet.remote("a", "b"), meet.remote("b", "a")], timeout=60) == ["a", "b"]


def test_ray_node_id_label_selects_a_node():
    with zmesh.init("local", num_cpus=2):
        node = zmesh.get_runtime_context().get_node_id()
        selector, task = {"ray.io/node-id": node}, zmesh.remote(lambda: zmesh.get_runtime_context().get_node_id())
        group = placement_group([{"CPU": 1}], bundle_label_selector=[selector])
        refs = [task.options(label_selector=selector).remote(), task.options(placement_group=group).remote()]
        assert zmesh.get(refs, timeout=60) == [node, node]
        with pytest.raises(ConfigError, match="single node"):
            task.options(label_selector={"ray.io/node-id": f"!{node}"})
