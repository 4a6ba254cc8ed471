"""Runs a function over items through any of the ways to submit work. test_matrix.py runs it as a user's program.

Usage: program.py INTERFACE SITUATION, in a directory where each call leaves a file named after its ancestor processes.
"""

import json
import os
import pathlib
import signal
import subprocess
import sys
import time

import zmesh

ZMESH = str(pathlib.Path(sys.executable).with_name("zmesh"))
# The equivalent of `record` for a shell.
COMMAND = (
    'p=$$; n=call; while [ "$p" -gt 1 ]; do n=$n-$p; p=$(ps -o ppid= -p $p | tr -d " "); done; touch %s/$n; sleep %s'
)
POOLS = {}


def tasks(function, items):
    remote = zmesh.remote(function)
    return zmesh.get([remote.remote(item) for item in items])


def actors(function, items):
    class Caller:
        def call(self, item):
            return function(item)

    callers = [zmesh.remote(Caller).options(num_cpus=1).remote() for _ in items[:2]]
    refs = [caller.call.remote(item) for caller, item in zip(callers, items, strict=False)]
    del callers
    return zmesh.get(refs)


def parallel_map(function, items):
    return list(zmesh.map(function, items))


def executor(function, items):
    return list((POOLS.get("executor") or POOLS.setdefault("executor", zmesh.Executor())).map(function, items))


def pool(function, items):
    from zmesh.util.multiprocessing import Pool

    return list((POOLS.get("pool") or POOLS.setdefault("pool", Pool())).imap(function, items))


def with_joblib(function, items):
    import joblib

    from zmesh.util.joblib import register

    register()
    jobs = -1 if len(zmesh.nodes()) > 1 or os.environ.get("ELASTIC") else 2  # on one CPU, -1 runs in this process
    return joblib.Parallel(jobs, backend="zmesh")([joblib.delayed(function)(item) for item in items])


def with_dask(function, items):
    import dask

    from zmesh.util import dask as integration

    return list(dask.compute(*map(dask.delayed(function), items), scheduler=integration.get))


def data(function, items):
    import zmesh.data

    blocks = None if os.environ.get("ELASTIC") else min(len(items), 20)  # otherwise one CPU would get one block
    rows = zmesh.data.range(len(items), override_num_blocks=blocks)
    rows = rows.map(lambda row: {"result": function(items[row["id"]])}).take_all()
    return [row["result"] for row in rows]


def tune(function, items):
    from zmesh import tune

    config = tune.RunConfig(storage_path=os.path.abspath("results"), verbose=0)
    space = {"item": tune.grid_search(list(items))}
    grid = tune.Tuner(lambda config: {"result": function(config["item"])}, param_space=space, run_config=config).fit()
    for error in grid.errors:
        raise error
    return [result.metrics["result"] for result in grid]


def train(function, items):
    from zmesh import train

    def loop():
        train.report({"result": [function(item) for item in items][-1]})

    config = train.RunConfig(storage_path=os.path.abspath("results"))
    trainer = train.DataParallelTrainer(loop, scaling_config=train.ScalingConfig(num_workers=1), run_config=config)
    return [trainer.fit().metrics["result"]]


def jobs(seconds, items):
    command = ["--", "sh", "-c", COMMAND % (os.getcwd(), 100 * seconds)]
    for _ in items[1:3] if seconds else ():
        subprocess.run([ZMESH, "job", "submit", *command], check=True)
    subprocess.run([ZMESH, "run", *command], check=True)


def shell(seconds, items):
    text = "".join(f"{item}\n" for item in items)
    subprocess.run([ZMESH, "map", COMMAND % (os.getcwd(), seconds) + "; : {}"], input=text, text=True, check=True)


PYTHON = {
    "tasks": tasks,
    "actors": actors,
    "zmesh.map": parallel_map,
    "Executor": executor,
    "Pool": pool,
    "joblib": with_joblib,
    "dask": with_dask,
    "Data": data,
    "Tune": tune,
    "Train": train,
}
COMMANDS = {"jobs": jobs, "zmesh map": shell}


def work(interface, count, seconds):
    """Make `count` calls that each leave a file and then sleep."""
    directory = os.getcwd()

    def record(item):
        pids = [os.getpid()]
        while pids[-1] > 1:
            pids.append(int(subprocess.check_output(["ps", "-o", "ppid=", "-p", str(pids[-1])])))
        pathlib.Path(directory, "-".join(["call", *map(str, pids)])).touch()
        time.sleep(seconds * (100 if interface == "actors" else 1))
        return item

    if interface in COMMANDS:
        COMMANDS[interface](seconds, range(count))
    else:
        PYTHON[interface](record, range(count))


def interrupt(interface, number, error):
    """Have a signal arrive during a run, and use the interface again."""

    def raise_error(*_):
        raise error

    if number != signal.SIGINT:
        signal.signal(number, raise_error)
    driver, deadline = os.getpid(), time.monotonic() + 60

    def signal_driver(item):
        try:
            os.close(os.open(marker, os.O_CREAT | os.O_EXCL))
            os.kill(driver, number)
        except FileExistsError:
            pass
        return item

    for attempt in range(10 if interface in ("tasks", "zmesh.map") else 1):
        marker = os.path.abspath(f"signalled-{attempt}")
        try:
            while time.monotonic() < deadline:
                PYTHON[interface](signal_driver, range(2 if interface in ("Tune", "Train") else 300))
                if number == signal.SIGINT and interface == "Tune":
                    break  # it returns the trials that have finished
            else:
                sys.exit("the exception was lost")
        except error:
            pass
    assert set(PYTHON[interface](abs, [0, 0])) == {0}


def fail(interface):
    """Raise an exception of 2 MB, and catch it by its class."""
    causes = []
    try:
        PYTHON[interface](lambda item: json.loads("[" + "1," * 10**6 + "x]"), [0])
    except Exception as error:
        causes = [error, error.__cause__, *getattr(error, "worker_failures", {}).values()]
    assert any(isinstance(cause, json.JSONDecodeError) for cause in causes), list(map(type, causes))


SITUATIONS = {
    "few": lambda interface: work(interface, 4, 0),
    "many": lambda interface: work(interface, 2000, 2),
    "Ctrl-C": lambda interface: interrupt(interface, signal.SIGINT, KeyboardInterrupt),
    "handler": lambda interface: interrupt(interface, signal.SIGUSR1, TimeoutError),
    "large": fail,
}

if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.default_int_handler)
    zmesh.init()
    SITUATIONS[sys.argv[2]](sys.argv[1])
