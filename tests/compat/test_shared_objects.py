"""One large object, stored once and read by tasks and by the actors of a pool."""

import numpy as np
import pytest

import zmesh as ray
from zmesh.util import ActorPool

pytestmark = pytest.mark.usefixtures("ray_start")

PLOTS = [np.s_[top : top + 90, top // 2 :] for top in range(0, 600, 85)]


class Terrain:
    def __init__(self):
        self.heights = np.random.default_rng(3).integers(0, 900, (600, 520))

    def flooded_area(self, level):
        return int((self.heights < level).sum())


@ray.remote
class Surveyor:
    def __init__(self, terrain):
        self.heights = terrain.heights

    def volume(self, plot):
        return int(self.heights[plot].sum())


def survey(surveyor, plot):
    return surveyor.volume.remote(plot)


def test_a_pool_returns_results_in_the_order_of_submission():
    terrain = Terrain()
    volumes = [terrain.heights[plot].sum() for plot in PLOTS]
    stored = ray.put(terrain)
    crew = ActorPool([Surveyor.remote(stored), Surveyor.remote(stored)])
    assert list(crew.map(survey, PLOTS)) == volumes
    for plot in reversed(PLOTS):
        crew.submit(survey, plot)
    for volume in reversed(volumes):
        assert crew.has_next()
        assert crew.get_next() == volume
    assert not crew.has_next()


def test_tasks_call_methods_of_a_stored_object():
    @ray.remote
    def flood(terrain, level):
        return terrain.flooded_area(level)

    terrain, levels = Terrain(), range(0, 901, 150)
    stored = ray.put(terrain)
    areas = ray.get([flood.remote(stored, level) for level in levels])
    assert areas == [terrain.flooded_area(level) for level in levels]
    assert (areas[0], areas[-1]) == (0, 600 * 520)
