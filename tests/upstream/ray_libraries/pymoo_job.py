"""pymoo: a genetic algorithm with `RayParallelization`. The serial path is its default loop."""

import numpy as np
from job import PARALLEL, finish, size, start_ray
from pymoo.algorithms.soo.nonconvex.ga import GA
from pymoo.core.problem import ElementwiseProblem
from pymoo.optimize import minimize
from pymoo.parallelization import RayParallelization

HOUSES_KM = np.random.default_rng(0).triangular(0, 4, 18, 60)


class BusStops(ElementwiseProblem):
    """Place stops along a road so that the mean walk to the nearest one is short."""

    def _evaluate(self, stops_km, out, *args, **kwargs):
        out["F"] = abs(HOUSES_KM[:, None] - stops_km).min(axis=1).mean()


start_ray()
settings = {"elementwise_runner": RayParallelization()} if PARALLEL else {}
plans = []
for stops in (3, 7):
    road = BusStops(n_var=stops, xl=0, xu=18, **settings)
    best = minimize(road, GA(pop_size=size(20, 100)), ("n_gen", size(3, 125)), seed=stops)
    plans.append({"stops_km": np.sort(best.X), "walk_km": best.F})
finish(plans)
