"""Search for the learning rate with which a pole is balanced soonest, and draw a curve for each.

Shows: a config of `zmesh.rl` as the `param_space` of a `tune.Tuner`. Trials run at the same time, on all cores of the
mesh. Needs the `rl` extra and matplotlib.
"""

import argparse

from matplotlib import colormaps
from matplotlib.figure import Figure

from zmesh import rl, tune

RATES = (0.00003, 0.0001, 0.0003, 0.001, 0.01)
METRIC = "env_runners/episode_return_mean"


def curve(result: tune.Result) -> tuple[list[int], list[float]]:
    """Return how many steps each report was after, and the mean return of the last 100 episodes by then."""
    reports = result.reports
    steps = [one["num_env_steps_sampled_lifetime"] for one in reports]
    return steps, [one["env_runners"]["episode_return_mean"] for one in reports]


def main() -> None:
    """Search, and draw."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=80_000, help="of each trial (default: %(default)s)")
    parser.add_argument("--plot", default="rates.png", help="a file for the picture (default: %(default)s)")
    given = parser.parse_args()

    config = rl.PPOConfig().environment("CartPole-v1").training(lr=tune.grid_search(RATES)).debugging(seed=0)
    results = tune.Tuner(
        "PPO",
        param_space=config,
        tune_config=tune.TuneConfig(metric=METRIC, mode="max"),
        run_config=tune.RunConfig(stop={"num_env_steps_sampled_lifetime": given.steps}, verbose=0),
    ).fit()

    figure = Figure(figsize=(7, 3.5), layout="constrained")
    axes = figure.add_subplot()
    for number, result in enumerate(sorted(results, key=lambda one: one.config["lr"])):
        steps, returns = curve(result)
        color = colormaps["viridis"](0.9 * number / (len(results) - 1))
        axes.plot(steps, returns, color=color, linewidth=2, label=f"{result.config['lr']:g}")
        print(f"lr {result.config['lr']:<6g} reaches a return of {max(returns):.0f}")
    axes.legend(title="learning rate", frameon=False)
    axes.set(xlabel="steps", ylabel="mean return of 100 episodes", xlim=(0, None), ylim=(0, None))
    axes.spines[["top", "right"]].set_visible(False)
    axes.xaxis.set_major_formatter("{x:,.0f}")
    figure.savefig(given.plot, dpi=110)
    print(f"the best is {results.get_best_result().config['lr']:g}; all curves are in {given.plot}")


if __name__ == "__main__":
    main()
