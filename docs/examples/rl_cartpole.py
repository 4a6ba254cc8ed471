"""Balance a pole: train a policy, draw how it learned, and film what it does.

Shows: `rl.train`, its curve, its film, and the checkpoint. Needs the `rl` and `rl-show` extras.
"""

import argparse

from zmesh import rl


def main() -> None:
    """Train and show."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, help="by default each run is another")
    parser.add_argument("--steps", type=int, help="train at most so many (default: until it is solved)")
    given = parser.parse_args()

    algo = rl.train("CartPole-v1", seed=given.seed, steps=given.steps)
    algo.plot("curve.png")
    print(f"episode.gif shows a return of {algo.record('episode.gif'):.0f}, curve.png how that was learned")
    print(f"the policy is in {algo.save_to_path('cartpole')}")


if __name__ == "__main__":
    main()
