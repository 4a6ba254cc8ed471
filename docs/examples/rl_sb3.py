"""Train with Stable-Baselines3 while the simulators run on two hosts. Two nodes of this machine stand for them.

Shows: `VecEnv(...).sb3()`, whose environments are in actors on all hosts of the mesh. With `--plot` it trains once
more in one process, and draws both. Needs the `rl` extra, matplotlib and stable-baselines3.
"""

import argparse
import time
from collections import Counter
from typing import Any

from gymnasium.envs.classic_control import CartPoleEnv
from matplotlib.figure import Figure
from stable_baselines3 import PPO
from stable_baselines3.common.vec_env import DummyVecEnv, VecEnv, VecMonitor

import zmesh
from zmesh import lifecycle, rl

ENVS = 16


class Simulator(CartPoleEnv):  # type: ignore[misc]  # gymnasium may be absent, and is Any
    """A pole whose steps take as long as those of a simulator that waits for its solver."""

    def __init__(self, seconds: float) -> None:
        super().__init__()
        self.seconds = seconds
        self.node = zmesh.get_runtime_context().get_node_id() if zmesh.is_initialized() else ""

    def step(self, action: Any) -> Any:
        """Take a step, and some time."""
        time.sleep(self.seconds)
        return super().step(action)


def train(envs: VecEnv, steps: int) -> list[tuple[float, float]]:
    """Train, and return (seconds since the begin, mean return of the last 100 episodes) for each step."""
    curve = []
    model = PPO("MlpPolicy", envs, n_steps=128, device="cpu", seed=0)
    begun = time.perf_counter()

    def note(_: Any, __: Any) -> bool:
        returns = [one["r"] for one in model.ep_info_buffer or ()]
        curve.append((time.perf_counter() - begun, sum(returns) / max(1, len(returns))))
        return True

    model.learn(steps, callback=note)
    return curve


def draw(curves: dict[str, list[tuple[float, float]]], path: str) -> None:
    """Draw the returns over the time they took."""
    figure = Figure(figsize=(7, 3), layout="constrained")
    axes = figure.add_subplot()
    for name, curve in curves.items():
        axes.plot(*zip(*curve, strict=True), linewidth=2, label=name)
    axes.legend(frameon=False)
    axes.set(xlabel="seconds", ylabel="mean return of 100 episodes", xlim=(0, None), ylim=(0, None))
    axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(path, dpi=110)


def main() -> None:
    """Start two nodes, and train with the simulators on both."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=8192, help="(default: %(default)s)")
    parser.add_argument("--seconds", type=float, default=0.005, help="for each step (default: %(default)s)")
    parser.add_argument("--plot", help="a file for a picture")
    given = parser.parse_args()

    first = lifecycle.start("sb3-a", {"num_cpus": 4})
    try:
        host, _, port = first.address.rpartition(":")
        lifecycle.start("sb3-b", {"num_cpus": 4, "join": [(host, int(port))]})
        zmesh.init(first.name)
        envs = rl.VecEnv(Simulator, num_envs=ENVS, num_workers=8, env_config={"seconds": given.seconds})
        places = Counter(envs.get_attr("node"))
        curve = train(envs.sb3(), given.steps)
        print(f"{' and '.join(map(str, places.values()))} environments on {len(places)} nodes")
        worked = given.steps * given.seconds
        print(f"{given.steps} steps in {curve[-1][0]:.0f} s; the simulators alone worked for {worked:.0f} s")
        envs.close()
        zmesh.shutdown()
    finally:
        lifecycle.stop("sb3-b")
        lifecycle.stop("sb3-a")
    if given.plot:
        alone = train(VecMonitor(DummyVecEnv([lambda: Simulator(given.seconds)] * ENVS)), given.steps)
        draw({"simulators on two hosts": curve, "in one process": alone}, given.plot)


if __name__ == "__main__":
    main()
