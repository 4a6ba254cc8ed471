"""Land on the moon, and see how much of a curve is luck: the same training with five seeds, on all cores.

Shows: a search that tries seeds, the curves of its trials, and the best policy as a film. Needs the `rl`,
`rl-show` and `tune` extras, and `pip install swig; pip install "gymnasium[box2d]"`.
"""

import argparse
from typing import Any

from zmesh import rl, tune


def draw(results: tune.ResultGrid, path: str) -> None:
    """Draw the mean return of each trial over its steps."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7, 3.5), layout="constrained")
    axes = figure.add_subplot()
    for result in results:
        table = result.metrics_dataframe
        axes.plot(table["num_env_steps_sampled_lifetime"], table["env_runners/episode_return_mean"], linewidth=1)
    axes.axhline(200, color="black", linewidth=0.8, linestyle=":")
    axes.set(xlabel="steps", ylabel="mean return of 100 episodes", xlim=(0, None))
    axes.xaxis.set_major_formatter("{x:,.0f}")
    figure.savefig(path, dpi=110)


def main() -> None:
    """Train, draw, film."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--steps", type=int, default=1_000_000, help="at most so many; a landing is a return of 200")
    given = parser.parse_args()

    config = rl.PPOConfig().environment("LunarLander-v3").debugging(seed=tune.grid_search(list(range(given.seeds))))

    def is_over(_: str, result: dict[str, Any]) -> bool:
        lands = result["env_runners"]["episode_return_mean"] >= 200
        return lands or result["num_env_steps_sampled_lifetime"] >= given.steps

    results = tune.Tuner(
        "PPO",
        param_space=config,
        tune_config=tune.TuneConfig(metric="env_runners/episode_return_mean", mode="max"),
        run_config=tune.RunConfig(stop=is_over, checkpoint_config=tune.CheckpointConfig(checkpoint_at_end=True)),
    ).fit()
    draw(results, "lander.png")
    best = results.get_best_result()
    algo = rl.Algorithm.from_checkpoint(best.checkpoint)
    print(f"seed {best.config['seed']} is the best; landing.gif shows a return of {algo.record('landing.gif'):.0f}")


if __name__ == "__main__":
    main()
