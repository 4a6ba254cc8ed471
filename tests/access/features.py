"""Programs that use each feature, with secrets where users put them. Run as `python features.py NAME`.

Each calls `pause` while its processes are running, so that the test can inspect the host.
"""

import contextlib
import json
import os
import subprocess
import sys
import time
import traceback
from pathlib import Path

import numpy as np

import zmesh

TOKEN, PASSWORD, VARIABLE = (os.environ[f"MARKER_{name}"] for name in ("TOKEN", "PASSWORD", "VARIABLE"))
URL = f"http://user:{PASSWORD}@127.0.0.1:1/data?token={PASSWORD}"  # a closed port in the test's network namespace
ENVIRONMENT = {"env_vars": {"API_KEY": VARIABLE}}
ZMESH = os.path.join(os.path.dirname(sys.executable), "zmesh")


def pause():
    flag = Path.home() / "paused"
    flag.touch()
    while flag.exists():
        time.sleep(0.05)


def command(*words, fails=False):
    assert bool(subprocess.call([ZMESH, *words])) == fails, words[:2]


def show_error(function, *args, **kwargs):
    try:
        function(*args, **kwargs)
    except Exception:
        traceback.print_exc()
    else:
        raise AssertionError(f"{function} did not fail")


def private_file(name, text):
    Path(name).touch(0o600)
    Path(name).write_text(text)
    return name


def start_private_node(**options):
    zmesh.init("local", num_cpus=2, runtime_env=ENVIRONMENT, **options)


def tasks():
    from zmesh.util.queue import Queue

    start_private_node(memo="memo")
    queue = Queue()
    queue.put(zmesh.put(np.zeros(1 << 18)))
    Path("project").mkdir()
    zmesh.get(zmesh.remote(memo=True, runtime_env={"working_dir": "project"})(lambda url: len(url)).remote(URL))
    for invalid in (
        [ENVIRONMENT],
        {"env_vars": [VARIABLE]},
        {"env_vars": {"A": VARIABLE.encode()}},
        {"env_vars": {"A": VARIABLE + "\0"}},
        {"working_dir": URL},
        {"py_modules": [URL]},
        {"pip": URL},
    ):
        show_error(zmesh.remote(len).options, runtime_env=invalid)
    zmesh.get(zmesh.remote(pause).remote())


def pip():
    start_private_node()
    wheel = URL.replace("/data", "/ours-1.0-py3-none-any.whl")
    for line in (f"ours @ {wheel}", f"not a requirement {wheel}"):
        show_error(zmesh.get, zmesh.remote(runtime_env={"pip": ["--no-index", line]})(len).remote(""))
    pause()


def data():
    import zmesh.data

    start_private_node()
    show_error(lambda: zmesh.data.read_csv(URL).count())
    zmesh.data.range(1).map(lambda row: pause() or row).write_csv("rows")


def tune():
    from zmesh import tune

    start_private_node()
    config = tune.RunConfig(storage_path=f"memory://user:{PASSWORD}@bucket/runs")
    results = tune.Tuner(lambda _: pause() or {"loss": 1}, run_config=config).fit()
    print(config, results, results[0])


def rl():
    from zmesh.rl import PPOConfig

    start_private_node()
    algorithm = PPOConfig().environment("CartPole-v1").env_runners(num_env_runners=1).build()
    algorithm.train()
    pause()
    algorithm.stop()


def shell():
    command("map", "touch {}; while [ -e {} ]; do sleep 0.05; done", ":::", "paused")


def serve():
    from zmesh import serve

    for options in (f"{{token: {TOKEN}", f"{{token: [{TOKEN}]}}"):
        config = f"applications: [{{import_path: 'json:JSONDecoder'}}]\nhttp_options: {options}"
        command("serve", "run", private_file("invalid.yaml", config), fails=True)
    start_private_node()
    options = serve.HTTPOptions(token=TOKEN)
    serve.start(options)
    app = serve.deployment(lambda request: "hello").options(ray_actor_options={"runtime_env": ENVIRONMENT})
    serve.run(app.bind(), logging_config={"enable_access_log": True, "logs_dir": os.path.abspath("logs")})
    print(options, serve.status())
    pause()


def cluster():
    """A node with jobs, a pool, failed tasks, a debugger, the dashboard and every monitoring command."""
    from zmesh.job_submission import JobSubmissionClient
    from zmesh.util import state

    def download(url):
        raise ConnectionError(f"cannot fetch {url}")

    class Client:
        def __init__(self, url):
            download(url)

        def ready(self):
            pass

    command("up", "--num-cpus", "2", "--store-memory", "100M")
    zmesh.init("auto", runtime_env=ENVIRONMENT)
    jobs = JobSubmissionClient()
    command("job", "wait", jobs.submit_job(entrypoint=f"true '{URL}'", runtime_env=ENVIRONMENT))
    print(jobs.list_jobs())
    pool = f"""name = "spare"\nstart = "true '{URL}' {{up}}"\nstop = "true"\nresources = {{CPU = 1}}\nmax = 0"""
    command("pool", "apply", private_file("pool.toml", pool))
    client = zmesh.remote(Client).remote(URL)
    failed = [zmesh.remote(download).remote(URL), client.ready.remote()]
    zmesh.wait(failed, num_returns=2)
    zmesh.remote(lambda: breakpoint()).remote()
    task = state.list_tasks(filters=[("state", "=", "FAILED")])[0]["task_id"]
    node = zmesh.nodes()[0]
    queries = {
        "task": f"task_id={task}",
        "stack": f"node={node['NodeID']}&pid={node['NodePid']}",
        "profile": "seconds=0.1",
    }
    Path("queries.json").write_text(json.dumps(queries))
    for name in ("status", "top", "tasks", "actors", "workers", "objects", "failures", "logs", "stack", "debug"):
        command(name, "--json")
    for words in ("job list", "pool list", "report", "timeline", f"why {task}", f"why {failed[1].hex()}"):
        command(*words.split())
    words = [ZMESH, "dashboard", "--no-browser", "--token-file", private_file("token", TOKEN)]
    with subprocess.Popen(words, stdout=subprocess.PIPE) as dashboard:
        assert dashboard.stdout.readline()  # the URL with the token, for the owner
        pause()
        dashboard.terminate()


def fit(trainer, connect=lambda: None):
    from zmesh import train

    def loop():
        connect()
        train.collective.barrier()
        if train.get_context().get_world_rank() == 0:
            pause()
        train.report({"loss": 1})

    start_private_node()
    trainer(loop, scaling_config=train.ScalingConfig(num_workers=2)).fit()


def data_parallel():
    from zmesh.train import DataParallelTrainer

    fit(DataParallelTrainer)


def torch():
    from zmesh.train.torch import TorchTrainer

    fit(TorchTrainer)


def torch_inline():
    from zmesh.train import ScalingConfig
    from zmesh.train.torch import TorchTrainer

    TorchTrainer(pause, scaling_config=ScalingConfig(num_workers=0)).fit()


def jax():
    from zmesh.train.jax import JaxTrainer

    def connect():
        from jax.experimental.multihost_utils import process_allgather

        process_allgather(1)

    fit(JaxTrainer, connect)


def refused(trainer):
    from zmesh.train import ScalingConfig

    start_private_node()
    with contextlib.suppress(zmesh.exceptions.ConfigError):
        trainer(lambda: 1 / 0, scaling_config=ScalingConfig(num_workers=2)).fit()
    pause()


def xgboost():
    from zmesh.train.xgboost import XGBoostTrainer

    refused(XGBoostTrainer)


def lightgbm():
    from zmesh.train.lightgbm import LightGBMTrainer

    refused(LightGBMTrainer)


if __name__ == "__main__":
    globals()[sys.argv[1]]()
