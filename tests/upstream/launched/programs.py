"""Programs that use published packages and know nothing of zmesh. `programs.py NAME JOBS` prints a result as JSON."""

import json
import multiprocessing
import os
import sys
from pathlib import Path

import numpy as np

JOBS = int(sys.argv[2])


def sphere(x):
    return float(np.sum((np.asarray(x) - 0.3) ** 2))


def log_likelihood(x):
    return -5 * sphere(x)


def run_sklearn():
    from sklearn.datasets import load_iris
    from sklearn.model_selection import GridSearchCV
    from sklearn.svm import SVC

    search = GridSearchCV(SVC(), {"C": [0.1, 1, 10]}, n_jobs=JOBS).fit(*load_iris(return_X_y=True))
    return search.cv_results_["mean_test_score"].tolist()


def run_scipy():
    from scipy.optimize import differential_evolution

    options = {"maxiter": 5, "popsize": 4, "rng": 1, "updating": "deferred", "polish": False}
    return differential_evolution(sphere, [(-1, 1)] * 2, workers=JOBS, **options).x.tolist()


def run_tqdm():
    from tqdm.contrib.concurrent import process_map

    return process_map(sphere, range(20), max_workers=JOBS, disable=True)


def run_emcee():
    import emcee

    np.random.seed(1)
    with multiprocessing.Pool(JOBS) as pool:
        sampler = emcee.EnsembleSampler(6, 2, log_likelihood, pool=pool if JOBS > 1 else None)
        sampler.run_mcmc(np.random.rand(6, 2), 10)
    return sampler.get_chain().tolist()


def run_mdanalysis():
    import MDAnalysis
    from MDAnalysis.analysis.rms import RMSD

    frames = np.random.default_rng(1).random((8, 5, 3))
    Path("run.xyz").write_text("".join("5\n\n" + "".join(f"C {x} {y} {z}\n" for x, y, z in one) for one in frames))
    universe = MDAnalysis.Universe("run.xyz")
    options = {"backend": "multiprocessing", "n_workers": JOBS} if JOBS > 1 else {}
    return RMSD(universe, universe).run(**options).results.rmsd[:, 2].round(6).tolist()


def _add_length(row):
    return {"length": len(row["text"])}


def run_datasets():
    import datasets

    datasets.disable_progress_bars()
    rows = datasets.Dataset.from_dict({"text": ["a" * n for n in range(20)]})
    return list(rows.map(_add_length, num_proc=JOBS if JOBS > 1 else None)["length"])


def run_datasets_cache():
    import datasets

    datasets.disable_progress_bars()
    Path("rows.csv").write_text("text\n" + "".join(f"{'a' * n}\n" for n in range(1, 20)))
    rows = datasets.Dataset.from_csv("rows.csv")
    return list(rows.map(_add_length, num_proc=JOBS if JOBS > 1 else None)["length"])


def run_datasets_disk():
    import datasets

    datasets.disable_progress_bars()
    datasets.Dataset.from_dict({"text": ["a" * n for n in range(20)]}).save_to_disk("rows")
    return list(datasets.load_from_disk("rows").map(_add_length, num_proc=JOBS if JOBS > 1 else None)["length"])


def run_xarray():
    import xarray

    for year in range(2):
        values = np.arange(12.0).reshape(4, 3) + year
        xarray.Dataset({"t": (("time", "x"), values)}, {"time": np.arange(4) + 4 * year}).to_netcdf(f"in{year}.nc")
    with xarray.open_mfdataset("in*.nc") as data:
        (data - data.mean("time")).to_netcdf("out.nc")
    return xarray.load_dataset("out.nc").t.values.tolist()


def _count_attributes(block):
    return block + len((block * 2).attrs)


def run_xarray_options():
    import xarray

    xarray.set_options(keep_attrs=False)
    data = xarray.DataArray(np.zeros(4), attrs={"units": "m"}).chunk(2)
    return data.map_blocks(_count_attributes, template=data).values.tolist()


def run_distributed():
    import dask.array
    from distributed import Client

    with Client(**{"n_workers": 1, "processes": False} if JOBS == 1 else {}) as client:
        shared = client.scatter([1.0, 2.0])
        return [client.gather(client.map(sphere, shared)), int(dask.array.arange(100, chunks=10).sum().compute())]


def _die_once():
    if not Path("died").exists():
        Path("died").touch()
        os._exit(1)
    return "again"


def run_restarts():
    import own
    from distributed import Client

    with Client(n_workers=1) as client:
        first = client.submit(_die_once).result(60)
        client.restart()
        return first, client.submit(own.double, 2).result(60)


def run_cluster():
    """The only program that names zmesh."""
    import socket

    from distributed import Client

    from zmesh.util.dask import Cluster

    global client
    with Cluster(1) as cluster, Client(cluster) as client:
        assert client.submit(sphere, 0.3).result() == 0
    client = Client(Cluster(2))  # the program's exit closes it
    hosts = client.run(socket.gethostname)
    return sorted([address.partition(":")[0], host] for address, host in hosts.items())


def _study():
    import optuna
    from optuna.storages.journal import JournalFileBackend, JournalStorage

    optuna.logging.set_verbosity(optuna.logging.WARNING)
    storage = JournalStorage(JournalFileBackend("study.log"))
    return optuna.create_study(study_name="sphere", storage=storage, load_if_exists=True)


def _optimize(trials):
    _study().optimize(lambda trial: sphere(trial.suggest_float("x", -1, 1)), n_trials=trials)


def run_optuna():
    _study()
    with multiprocessing.Pool(JOBS) as pool:
        pool.map(_optimize, [5] * 4)
    return len(_study().trials)


def run_pathos():
    from pathos.pools import ProcessPool

    return ProcessPool(JOBS).map(lambda x, y: sphere(x) + y, range(8), range(8))


def run_p_tqdm():
    from p_tqdm import p_map

    return p_map(sphere, range(8), num_cpus=JOBS, disable=True)


def run_pqdm():
    from pqdm.processes import pqdm

    return pqdm(range(8), sphere, n_jobs=JOBS, disable=True)


def run_mpire():
    from mpire import WorkerPool

    with WorkerPool(JOBS) as pool:
        return pool.map(sphere, range(8))


def run_pebble():
    from pebble import ProcessPool

    with ProcessPool(JOBS) as pool:
        return list(pool.map(sphere, range(8)).result())


def _costs(positions):
    return np.array([sphere(x) for x in positions])


def run_pyswarms():
    from pyswarms.single import GlobalBestPSO

    np.random.seed(1)
    optimizer = GlobalBestPSO(8, 2, {"c1": 0.5, "c2": 0.3, "w": 0.9})
    return optimizer.optimize(_costs, 5, n_processes=JOBS if JOBS > 1 else None, verbose=False)[1].tolist()


if __name__ == "__main__":
    print(json.dumps(globals()[f"run_{sys.argv[1]}"]()))
