"""Results that pass between tasks and actors as refs, without returning to the driver."""

import itertools

import numpy as np
import pytest

import zmesh as ray

pytestmark = pytest.mark.usefixtures("ray_start")


def test_arrays_flow_through_a_graph_of_tasks():
    """Interpolating between neighbours until one is left evaluates a Bezier curve."""

    @ray.remote
    def control_points(seed):
        return np.random.default_rng(seed).random((12_000, 2))

    @ray.remote
    def interpolate(start, end):
        return 0.75 * start + 0.25 * end

    row = [control_points.remote(seed) for seed in range(4)]
    for _ in range(3):
        row = [interpolate.remote(*pair) for pair in itertools.pairwise(row)]
    terms = [weight * np.random.default_rng(seed).random((12_000, 2)) for seed, weight in enumerate([27, 27, 9, 1])]
    np.testing.assert_allclose(ray.get(row), [sum(terms) / 64])


@ray.remote
class Arc:
    """A part of a ring in which heat spreads."""

    def __init__(self, temperatures):
        self.temperatures = temperatures

    def read(self):
        return self.temperatures

    def diffuse(self, *neighbours):
        before, after = neighbours
        padded = np.concatenate([before[-1:], self.temperatures, after[:1]])
        self.temperatures = np.convolve(padded, [0.25, 0.5, 0.25], "valid")
        return self.temperatures


@pytest.mark.slow
def test_actors_advance_in_lockstep_on_the_results_of_each_other():
    ring = np.random.default_rng(5).uniform(10, 90, 36)
    arcs = [Arc.remote(part) for part in np.split(ring, 3)]
    states = [arc.read.remote() for arc in arcs]
    for _ in range(45):
        states = [arc.diffuse.remote(states[at - 1], states[(at + 1) % 3]) for at, arc in enumerate(arcs)]
        ring = (np.roll(ring, 1) + 2 * ring + np.roll(ring, -1)) / 4
    np.testing.assert_allclose(np.concatenate(ray.get(states)), ring)


@ray.remote
class PostOffice:
    def __init__(self, mark):
        self.mark = mark

    def stamp(self, envelope):
        return envelope + self.mark


def test_a_ref_from_wait_is_a_dict_key_and_an_argument_of_the_next_call():
    offices = {mark: PostOffice.remote(mark) for mark in "xyz"}
    routes = ["xyz" * 12, "zy" * 20, "y", "xxzzy" * 5]
    remaining = {offices[route[0]].stamp.remote(""): route[1:] for route in routes}
    delivered = []
    while remaining:
        (envelope,), _ = ray.wait(list(remaining))
        if route := remaining.pop(envelope):
            remaining[offices[route[0]].stamp.remote(envelope)] = route[1:]
        else:
            delivered.append(envelope)
    assert sorted(ray.get(delivered)) == sorted(routes)
