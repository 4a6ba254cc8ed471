"""Compares the start-up and reporting overhead of two training ranks with torchrun and Ray Train.

Each round runs all contenders in turn, each as a program of its own, with the same loop. Needs torch; Ray is skipped
if it is missing.

"first batch": from `fit`, or from the start of the rank under torchrun, whose launcher is not counted, to the end of
the first batch. "10 epochs": from there to the end, with a report after each, except under torchrun.
"""

import argparse
import importlib.util
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from typing import Any

from perf.support.table import print_table, rotated

EPOCHS = 10
BATCHES = 60  # of an epoch: with this model some 0.3 s
TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
PLAIN = [sys.executable]
CONTENDER = "TRAINING_CONTENDER"  # a variable: torchrun would take an option for one of its own
CONTENDERS = {
    "torchrun": TORCHRUN,
    "zmesh": PLAIN,
    "zmesh, torch preloaded": PLAIN,
    "Ray Train": PLAIN,
}


def train(report: Callable[[dict[str, float]], object]) -> dict[str, float]:
    """Train a small network in one rank, and return when its first batch and its last epoch were over."""
    import torch

    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(256, 512), torch.nn.ReLU(), torch.nn.Linear(512, 10))
    model = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    inputs, expected = torch.randn(256, 256), torch.randint(10, (256,))
    first = 0.0
    for _ in range(EPOCHS):
        for _ in range(BATCHES):
            optimizer.zero_grad()
            loss = torch.nn.functional.cross_entropy(model(inputs), expected)
            loss.backward()
            optimizer.step()
            first = first or time.time()
        report({"loss": loss.item()})
    return {"first": first, "last": time.time()}


def run_torchrun() -> None:
    """Train as a rank of torchrun; the first tells."""
    import torch

    with open("/proc/self/stat") as stat, open("/proc/uptime") as uptime:
        ticks = int(stat.read().rpartition(")")[2].split()[19])
        begun = time.time() - float(uptime.read().split()[0]) + ticks / os.sysconf("SC_CLK_TCK")
    torch.distributed.init_process_group("gloo")
    times = train(lambda metrics: None)
    if torch.distributed.get_rank() == 0:
        tell(begun, times)
    torch.distributed.destroy_process_group()


def run_zmesh(name: str) -> None:
    """Train by zmesh."""
    import zmesh
    from zmesh.train import ScalingConfig, report
    from zmesh.train.torch import TorchTrainer

    is_preloaded = "preloaded" in name
    zmesh.init("local", num_cpus=2, preload=["torch", "torch._dynamo"] if is_preloaded else ())
    if is_preloaded:
        zmesh.get(zmesh.remote(lambda: __import__("torch").__version__).remote())
    begun = time.time()
    tell(begun, TorchTrainer(lambda: train(report), scaling_config=ScalingConfig(num_workers=2)).fit().return_value)


def run_ray() -> None:
    """Train by Ray."""
    import ray
    from ray.train import ScalingConfig, report
    from ray.train.torch import TorchTrainer

    ray.init(num_cpus=2, include_dashboard=False, log_to_driver=False)
    path = f"{os.environ['ZMESH_RESULTS_DIR']}/times"

    def loop() -> None:
        times = train(report)
        if ray.train.get_context().get_world_rank() == 0:
            with open(path, "w") as file:
                json.dump(times, file)

    begun = time.time()
    run = ray.train.RunConfig(storage_path=os.environ["ZMESH_RESULTS_DIR"])
    TorchTrainer(loop, scaling_config=ScalingConfig(num_workers=2), run_config=run).fit()
    with open(path) as file:
        tell(begun, json.load(file))


def tell(begun: float, times: dict[str, float]) -> None:
    """Print the figures of a run for the parent."""
    figures = {
        "Start to first batch, s": times["first"] - begun,
        f"{EPOCHS} epochs after that, s": times["last"] - times["first"],
    }
    print(f"figures {json.dumps(figures)}", flush=True)


def measure(name: str) -> dict[str, float]:
    """Run a contender and return its figures."""
    with tempfile.TemporaryDirectory(prefix="zt") as folder:
        settings = {"XDG_RUNTIME_DIR": folder, "ZMESH_RESULTS_DIR": folder, "OMP_NUM_THREADS": "1", CONTENDER: name}
        command = [*CONTENDERS[name], "-m", __spec__.name]
        done = subprocess.run(command, env=os.environ | settings, capture_output=True, text=True, check=False)
    lines = [line for line in done.stdout.splitlines() if line.startswith("figures ")]
    if not lines:
        sys.exit(f"{name} failed:\n{done.stdout}\n{done.stderr}")
    figures: dict[str, float] = json.loads(lines[-1].partition(" ")[2])
    return figures


def main() -> None:
    """Measure, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    given = parser.parse_args()
    if CONTENDER in os.environ:
        name = os.environ[CONTENDER]
        programs: dict[str, Any] = {"torchrun": run_torchrun, "Ray Train": run_ray}
        programs.get(name, lambda: run_zmesh(name))()
        return
    names = [name for name in CONTENDERS if name != "Ray Train" or importlib.util.find_spec("ray")]
    rounds = [{name: measure(name) for name in rotated(names, number)} for number in range(given.rounds)]
    print_table(rounds, references=["zmesh, torch preloaded"])


if __name__ == "__main__":
    main()
