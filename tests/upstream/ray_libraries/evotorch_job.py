"""EvoTorch: an evolution strategy whose population is evaluated by actors. The serial path has no actors."""

import torch
from evotorch import Problem
from evotorch.algorithms import SNES
from job import CPUS, PARALLEL, finish, size, start_ray

start_ray()
problem = Problem(
    "min",
    lambda x: torch.sum((x - 1) ** 2),
    solution_length=50,
    initial_bounds=(-1, 1),
    num_actors=CPUS if PARALLEL else None,
)
problem.evaluate(problem.generate_batch(CPUS))  # starts the actors, which draws random numbers
torch.manual_seed(1)  # with actors, the argument `seed` fails inside EvoTorch
searcher = SNES(problem, popsize=40, stdev_init=1.0)
searcher.run(size(10, 1500))
finish(searcher.status["center"].numpy())
