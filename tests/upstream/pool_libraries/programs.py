"""Small programs that give a pool to a published package. `programs.py NAME serial|mesh` prints a result as JSON."""

import contextlib
import functools
import json
import operator
import random
import sys

import numpy as np

ON_MESH = sys.argv[2] == "mesh"


def new_pool():
    if not ON_MESH:
        return contextlib.nullcontext()
    from zmesh.util.multiprocessing import Pool

    return Pool(2)


def new_executor():
    if not ON_MESH:
        return contextlib.nullcontext()
    import zmesh

    return zmesh.Executor(2)


class SerialPool:
    """For samplers whose random numbers depend on the number of workers."""

    size = 2

    def map(self, function, items):
        return list(map(function, items))


def sphere(x):
    return float(np.sum((np.asarray(x) - 0.3) ** 2))


def log_likelihood(x):
    return -5 * sphere(x)


def run_emcee():
    import emcee

    np.random.seed(1)
    with new_pool() as pool:
        sampler = emcee.EnsembleSampler(6, 2, log_likelihood, pool=pool)
        sampler.run_mcmc(np.random.rand(6, 2), 10)
    return sampler.get_chain().tolist()


def run_scipy():
    from scipy.optimize import differential_evolution

    with new_pool() as pool:
        options = {"maxiter": 5, "popsize": 4, "rng": 1, "updating": "deferred", "polish": False}
        return differential_evolution(sphere, [(-1, 1)] * 2, workers=pool.map if pool else 1, **options).x.tolist()


def run_lmfit():
    import lmfit

    parameters = lmfit.create_params(a={"value": 0, "min": -1, "max": 1, "brute_step": 0.25})
    with new_pool() as pool:
        workers = pool.map if pool else 1
        result = lmfit.minimize(lambda values: sphere([values["a"].value]), parameters, "brute", workers=workers)
    return result.brute_Jout.tolist()


def run_nevergrad():
    import nevergrad

    parameter = nevergrad.p.Array(shape=(2,))
    parameter.random_state.seed(1)
    optimizer = nevergrad.optimizers.TwoPointsDE(parameter, budget=20, num_workers=2)
    with new_executor() as executor:
        return optimizer.minimize(sphere, executor=executor, batch_mode=True).value.tolist()


def run_pymoo():
    from pymoo.algorithms.soo.nonconvex.ga import GA
    from pymoo.core.problem import ElementwiseProblem
    from pymoo.optimize import minimize
    from pymoo.parallelization.starmap import StarmapParallelization

    class Sphere(ElementwiseProblem):
        def _evaluate(self, x, out):
            out["F"] = sphere(x)

    with new_pool() as pool:
        options = {"elementwise_runner": StarmapParallelization(pool.starmap)} if pool else {}
        return minimize(Sphere(n_var=2, xl=-1, xu=1, **options), GA(pop_size=8), ("n_gen", 3), seed=1).X.tolist()


def evolve(toolbox):
    from deap import algorithms, tools

    random.seed(64)
    toolbox.register("select", tools.selTournament, tournsize=3)
    with new_pool() as pool:
        if pool:
            toolbox.register("map", pool.map)
        population = [toolbox.individual() for _ in range(12)]
        algorithms.eaSimple(population, toolbox, 0.5, 0.2, 4, verbose=False)
    return [(str(individual), individual.fitness.values) for individual in population]


def run_deap_onemax():
    from deap import base, creator, tools

    creator.create("Fitness", base.Fitness, weights=(1.0,))
    creator.create("Individual", list, fitness=creator.Fitness)
    toolbox = base.Toolbox()
    toolbox.register("individual", tools.initRepeat, creator.Individual, lambda: random.randint(0, 1), 20)
    toolbox.register("evaluate", lambda individual: (sum(individual),))
    toolbox.register("mate", tools.cxTwoPoint)
    toolbox.register("mutate", tools.mutFlipBit, indpb=0.05)
    return evolve(toolbox)


def regression_error(individual):
    function = toolbox.compile(expr=individual)  # this global also holds `pool.map`
    return (sum((function(x) - x * x - x) ** 2 for x in range(-3, 4)),)


def run_deap_regression():
    from deap import base, creator, gp, tools

    global toolbox
    primitives = gp.PrimitiveSet("MAIN", 1)
    for function in operator.add, operator.sub, operator.mul:
        primitives.addPrimitive(function, 2)
    primitives.addEphemeralConstant("constant", functools.partial(random.randint, -1, 1))
    creator.create("Fitness", base.Fitness, weights=(-1.0,))
    creator.create("Individual", gp.PrimitiveTree, fitness=creator.Fitness)
    toolbox = base.Toolbox()
    toolbox.register("expr", gp.genHalfAndHalf, pset=primitives, min_=1, max_=2)
    toolbox.register("individual", tools.initIterate, creator.Individual, toolbox.expr)
    toolbox.register("compile", gp.compile, pset=primitives)
    toolbox.register("evaluate", regression_error)
    toolbox.register("mate", gp.cxOnePoint)
    toolbox.register("mutate", gp.mutUniform, expr=toolbox.expr, pset=primitives)
    return evolve(toolbox)


def run_dynesty():
    import dynesty

    with new_pool() as pool:
        options = {"nlive": 20, "pool": pool or SerialPool(), "rstate": np.random.default_rng(1)}
        sampler = dynesty.NestedSampler(log_likelihood, lambda cube: 2 * cube - 1, 2, **options)
        sampler.run_nested(maxiter=30, print_progress=False)
    return sampler.queue_size, sampler.results.logz.tolist()


def run_nautilus():
    import nautilus

    with new_pool() as pool:
        options = {"n_dim": 2, "n_live": 50, "n_batch": 20, "n_networks": 0, "seed": 1, "pool": (pool, None)}
        sampler = nautilus.Sampler(lambda cube: 2 * cube - 1, log_likelihood, **options)
        sampler.run(n_like_max=200)
    return sampler.log_z


def run_adaptive():
    import adaptive

    learner = adaptive.SequenceLearner(sphere, range(10))
    with new_executor() as executor:
        if executor:
            adaptive.BlockingRunner(learner, goal=adaptive.SequenceLearner.done, executor=executor)
        else:
            adaptive.runner.simple(learner, goal=adaptive.SequenceLearner.done)
    return learner.result()


def run_dask():
    import dask.bag

    squares = dask.bag.range(10, npartitions=3).map(sphere)
    with new_pool() as pool, new_executor() as executor:
        first = squares.compute(scheduler="processes", pool=pool) if pool else squares.compute(scheduler="sync")
        return first, squares.compute(scheduler=executor or "sync")


def run_pipefunc(**options):
    from pipefunc import Pipeline, pipefunc

    @pipefunc("y", mapspec="x[i] -> y[i]")
    def double(x):
        return 2 * x

    @pipefunc("total")
    def add(y):
        return int(np.sum(y))

    with new_executor() as executor:
        options = options or {"storage": "dict"}
        results = Pipeline([double, add]).map({"x": list(range(8))}, executor=executor, parallel=ON_MESH, **options)
    return results["total"].output


def run_pipefunc_folder():
    return run_pipefunc(run_folder="run")


def run_pipefunc_manager():
    return run_pipefunc(storage="shared_memory_dict")


def use_joblib():
    import joblib

    if ON_MESH:
        from zmesh.util.joblib import register

        register()
    return joblib.parallel_config(backend="zmesh" if ON_MESH else "sequential")


def run_mne():
    import mne

    signals = np.random.default_rng(1).normal(size=(4, 200))
    with use_joblib():
        return mne.filter.filter_data(signals, 100, None, 20, n_jobs=2, verbose="error").round(12).tolist()


def run_mne_clusters():
    import mne

    signals = np.random.default_rng(1).normal(0.5, size=(8, 10))
    with use_joblib():
        return mne.stats.permutation_cluster_1samp_test(signals, n_permutations=20, seed=1, n_jobs=2)[2].tolist()


def new_dataset():
    import dask
    import xarray

    if ON_MESH:
        from zmesh.util.dask import get

        dask.config.set(scheduler=get)
    return xarray.Dataset({"height": ("x", np.arange(8.0))}).chunk(x=2)


def run_xarray():
    return new_dataset().height.rolling(x=2, min_periods=1).mean().values.tolist()


def run_xarray_zarr():
    import xarray

    new_dataset().to_zarr("out.zarr", consolidated=False)
    return xarray.open_zarr("out.zarr", chunks=None, consolidated=False).height.values.tolist()


if __name__ == "__main__":
    print(json.dumps(globals()[f"run_{sys.argv[1]}"]()))
