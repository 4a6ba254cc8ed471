"""Find the lowest point of a landscape with many valleys, by 2,000 trials on all CPUs.

Shows: a search space, `tune.minimize`, the best result, a picture of the search.
"""

import argparse
from math import cos, pi
from time import perf_counter

from zmesh import tune


def height(config: dict[str, float]) -> float:
    """Return Rastrigin's function, which is 0 in the middle of the deepest valley, at (0, 0)."""
    return sum(10 + value**2 - 10 * cos(2 * pi * value) for value in (config["x"], config["y"]))


def main() -> None:
    """Search and tell."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--plot", help="a file for the picture, e.g. search.png")
    given = parser.parse_args()

    space = {"x": tune.uniform(-5, 5), "y": tune.uniform(-5, 5)}
    started = perf_counter()
    results = tune.minimize(height, space, num_samples=2_000, reuse_actors=True)  # these trials take microseconds
    seconds = perf_counter() - started
    best = results.best
    print(f"{len(results):,} trials in {seconds:.2f} s")
    print(f"lowest: {best.metrics['_metric']:.3f} at x={best.config['x']:.2f}, y={best.config['y']:.2f}")
    if given.plot:
        results.plot().savefig(given.plot)


if __name__ == "__main__":
    main()
