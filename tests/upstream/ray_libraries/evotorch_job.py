"""EvoTorch: an evolution strategy whose population is evaluated by actors. The serial path has no actors."""

import torch
from evotorch import Problem
from evotorch.algorithms import SNES
from job import CPUS, PARALLEL, finish, size, start_ray

LINKS = 24


def chain_energy(heights):
    """Return the energy of weights that are joined by springs and hang between two posts."""
    springs = torch.sum((heights[1:] - heights[:-1]) ** 2) + (heights[0] - 3) ** 2 + (heights[-1] - 5) ** 2
    return 20 * springs + torch.sum(heights)


start_ray()
actors = CPUS if PARALLEL else None
hanging = Problem("min", chain_energy, num_actors=actors, solution_length=LINKS - 1, initial_bounds=(3, 5))
hanging.evaluate(hanging.generate_batch(CPUS))  # starts the actors, which draws random numbers
torch.manual_seed(1)  # with actors, the argument `seed` fails inside EvoTorch
strategy, shapes = SNES(hanging, popsize=40, stdev_init=0.4), []
for _ in range(2):
    strategy.run(size(5, 750))
    shapes.append(strategy.status["center"].numpy().tolist())
finish(shapes)
