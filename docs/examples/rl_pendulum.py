"""Swing up a pendulum: actions are numbers, and a few thousand steps have to be enough.

Shows: soft actor-critic (SAC) by RLlib's config, results of each iteration, and evaluation. Needs the `rl` and
`rl-show` extras.
"""

import argparse

from zmesh.rl import SACConfig


def main() -> None:
    """Train until ten swings in a row are good."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, help="by default each run is another")
    parser.add_argument("--steps", type=int, default=10_000, help="at most so many")
    given = parser.parse_args()

    config = (
        SACConfig()
        .environment("Pendulum-v1")
        .reporting(metrics_num_episodes_for_smoothing=10)
        .debugging(seed=given.seed)
    )
    with config.build_algo() as algo:
        steps, mean = 0, float("-inf")
        while steps < given.steps and mean < -200:
            result = algo.train()
            steps, mean = result["num_env_steps_sampled_lifetime"], result["env_runners"]["episode_return_mean"]
            print(f"{steps:6,} steps  return {mean:.0f}")
        print(f"without noise: {algo.evaluate()['env_runners']['episode_return_mean']:.0f}")
        algo.plot("pendulum.png")
        algo.record("pendulum.gif")


if __name__ == "__main__":
    main()
