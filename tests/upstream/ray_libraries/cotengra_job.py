"""cotengra: a search for the order of a tensor contraction with `parallel="ray"`. The serial path is `parallel=False`.

The search is random, but every order must give the same tensor.
"""

import cotengra
from job import PARALLEL, finish, size, start_ray

start_ray()
inputs, output, shapes, sizes = cotengra.utils.lattice_equation(size([4, 4], [10, 10]), d_min=2, d_max=2)
arrays = cotengra.utils.make_arrays_from_inputs(inputs, sizes, seed=1)
optimizer = cotengra.HyperOptimizer(
    methods=["greedy"], optlib="random", max_repeats=size(16, 120), parallel="ray" if PARALLEL else False
)
tree = optimizer.search(inputs, output, sizes)
finish([len(optimizer.scores), float(tree.contract(arrays))])
