"""Tasks that submit tasks, nested more deeply than there are CPUs."""

import pytest

import zmesh as ray

pytestmark = pytest.mark.usefixtures("ray_start")

# {assembly: {component: quantity}}
ASSEMBLIES = {
    "bicycle": {"frame": 1, "wheel": 2},
    "wheel": {"rim": 1, "spoke": 32, "hub": 1},
    "hub": {"axle": 1, "bearing": 2},
    "bearing": {"ball": 9},
}
GRAMS = {"frame": 1800, "rim": 450, "spoke": 6, "axle": 70, "ball": 1}


@ray.remote
def weigh(part, quantity):
    components = [weigh.remote(*component) for component in ASSEMBLIES.get(part, {}).items()]
    return quantity * sum((ray.get(ref) for ref in components), GRAMS.get(part, 0))


@pytest.mark.slow
def test_five_levels_of_tasks_run_on_two_cpus():
    assert ray.get(weigh.remote("bicycle", 1)) == 1800 + 2 * (450 + 32 * 6 + 70 + 2 * 9)


@ray.remote
def weigh_spares(order):
    return {part: weigh.remote(part, quantity) for part, quantity in order.items()}


def test_refs_outlive_the_task_that_returned_them():
    refs = ray.get(weigh_spares.remote({"spoke": 5, "rim": 2, "ball": 18}))
    assert {part: ray.get(ref) for part, ref in refs.items()} == {"spoke": 30, "rim": 900, "ball": 18}
