"""A program that does a random mix of things on a mesh, and prints what monitoring must then show, as JSON.

    python generated_runs.py ADDRESS SEED

After a line of input, it submits a task that waits for its argument, and prints its ID. It ends when the input does.
The mesh has two GPUs and a host with the resource "spare", whose node it kills.
"""

import collections
import contextlib
import json
import os
import random
import signal
import sys
import time

import zmesh
from zmesh import serve, train, tune
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy

address, seed = sys.argv[1], int(sys.argv[2])
rng = random.Random(seed)
done, failed, lines, actors = collections.Counter(), collections.Counter(), {}, {}
KEPT = {"resources": {"kept": 0.001}, "max_retries": 0}  # on hosts that keep their records


def finish(refs):
    for ref in refs:
        with contextlib.suppress(Exception):
            zmesh.get(ref)


def call(name, function, count, *arguments, **options):
    remote = zmesh.remote(function).options(**KEPT | {"name": name} | options)
    finish(refs := [remote.remote(number, *arguments) for number in range(count)])
    return refs


def speak(number):
    print(f"cost ${number} [INFO]")
    time.sleep(0.01)


def fail(number):
    raise ValueError(f"row {number}: no price")


def succeed(count):
    for number, ref in enumerate(call("speak", speak, count)):
        lines[ref.task_id()] = f"cost ${number} [INFO]"
    done["speak"] += count


def burst(count):
    call("quick", lambda number: number, 100 * count)
    done["quick"] += 100 * count


def use_gpus(count):
    from tests import fake_gpu_driver

    refs = call("on_gpu", lambda number: fake_gpu_driver.devices(), count, num_gpus=1)
    assert all(len(devices) == 1 for devices in zmesh.get(refs))
    done["on_gpu"] += count


def raise_and_retry(count):
    first, *_ = call("fail", fail, count, max_retries=1, retry_exceptions=True)
    call("after", lambda number, value: value, count, first)
    failed.update({"fail": 2 * count, "after": count})


def crash(count):
    call("crash", lambda number: os._exit(3), count)
    failed["crash"] += count


def ask_too_much(count):
    call("impossible", speak, count, resources={"unobtainable": 1})
    failed["impossible"] += count


@zmesh.remote(max_restarts=1, resources={"kept": 0.001})
class Db:
    def query(self):
        return 1

    def crash(self):
        os._exit(3)


def restart_and_kill(count):
    name = f"db{len(actors)}"
    actor = Db.options(name=name).remote()
    finish([*(actor.query.remote() for _ in range(count))])
    finish([actor.crash.remote()])
    finish([actor.query.remote()])
    if is_killed := (len(actors) + seed) % 2:
        zmesh.kill(actor)
    actors[name] = actor, "DEAD" if is_killed else "ALIVE"
    done.update({"Db.__init__": 2, "Db.query": count + 1})
    failed.update(["Db", "Db.crash"])


def lose_a_host():
    (spare,) = (node["NodeID"] for node in zmesh.nodes() if "spare" in node["Resources"])

    def kill_node(number, pid):
        if zmesh.get_runtime_context().get_node_id() == spare:
            os.kill(pid, signal.SIGKILL)
            time.sleep(60)

    options = {"resources": {}, "scheduling_strategy": NodeAffinitySchedulingStrategy(spare, soft=True)}
    call("doomed", kill_node, 1, int(os.environ["SPARE_PID"]), max_retries=seed % 2, **options)
    failed["doomed"] += 1
    done.update(["doomed"] * (seed % 2))


@serve.deployment(num_replicas=2, ray_actor_options={"num_cpus": 0, "resources": {"kept": 0.001}})
class Idle:
    def __call__(self):
        return 1


def objective(config):
    return {"loss": config["x"]}


def loop():
    train.report({"epoch": 1})


zmesh.init(address, log_to_driver=False)
steps = [succeed, burst, use_gpus, raise_and_retry, crash, ask_too_much, restart_and_kill]
for step in rng.sample(steps + rng.choices(steps, k=3), len(steps) + 3):
    step(rng.randint(1, 4))
lose_a_host()
serve.run(Idle.bind(), name="shop", route_prefix=None)
done["ServeReplica:shop:Idle.__init__"] = 2
if seed % 2:
    tune.Tuner(
        tune.with_resources(objective, {"cpu": 1, "kept": 0.001}),
        param_space={"x": tune.grid_search([3, 1, 2])},
        tune_config=tune.TuneConfig(metric="loss", mode="min"),
        run_config=tune.RunConfig(name="search", verbose=0),
    ).fit()
    done["objective"] = 3
    train.DataParallelTrainer(
        loop,
        scaling_config=train.ScalingConfig(num_workers=2),
        run_config=train.RunConfig(name="training", verbose=0),
    ).fit()
    done["loop"] = 2
states = {name: state for name, (_, state) in actors.items()}
print(json.dumps({"done": done, "failed": failed, "lines": lines, "actors": states}), flush=True)
sys.stdin.readline()
serve.shutdown()
unfinished = zmesh.remote(time.sleep).options(**KEPT, name="unfinished").remote(60)
waiting = zmesh.remote(len).options(name="waiting").remote(unfinished)
print(waiting.task_id(), flush=True)
sys.stdin.read()
