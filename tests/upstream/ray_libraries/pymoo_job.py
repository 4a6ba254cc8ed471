"""pymoo: a genetic algorithm with `RayParallelization`. The serial path is its default loop."""

import numpy as np
from job import PARALLEL, finish, size, start_ray
from pymoo.algorithms.soo.nonconvex.ga import GA
from pymoo.core.problem import ElementwiseProblem
from pymoo.optimize import minimize
from pymoo.parallelization import RayParallelization


class Rastrigin(ElementwiseProblem):
    def _evaluate(self, x, out, *args, **kwargs):
        out["F"] = np.sum(x**2 - 10 * np.cos(2 * np.pi * x) + 10)


start_ray()
settings = {"elementwise_runner": RayParallelization()} if PARALLEL else {}
problem = Rastrigin(n_var=10, n_obj=1, xl=-5, xu=5, **settings)
best = minimize(problem, GA(pop_size=size(20, 100)), ("n_gen", size(5, 250)), seed=1)
finish([best.X, best.F])
