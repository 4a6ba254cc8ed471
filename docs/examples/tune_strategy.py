"""Choose the parameters of a trading rule by 20,000 back-tests, and see what they are worth afterwards.

Shows: many short trials over shared data; walk-forward: each year is traded with what was best in the years before, so
that the result is no look into the future. The prices are made by a seed, with trends that come and go.
"""

import argparse
from time import perf_counter
from typing import Any

import numpy as np

from zmesh import tune

YEARS, DAYS = 8, 250
COST = 0.0005  # of each change of the position


def make_prices(seed: int) -> Any:
    """Return daily logarithms of prices: noise, and trends that last some weeks."""
    rng = np.random.default_rng(seed)
    trend = np.repeat(rng.normal(0, 0.004, YEARS * DAYS // 40), 40)
    return np.cumsum(trend + rng.normal(0, 0.01, YEARS * DAYS))


def trade(prices: Any, fast: int, slow: int, band: float) -> Any:
    """Return what each day brings: long if the fast mean is above the slow one by a band, short if it is below."""
    sums = np.concatenate([[0.0], np.cumsum(prices)])
    days = np.arange(slow, len(prices))
    lead = (sums[days] - sums[days - fast]) / fast - (sums[days] - sums[days - slow]) / slow
    position = np.where(np.abs(lead) > band, np.sign(lead), 0.0)
    gains = np.zeros(len(prices))
    gains[slow:] = position * (prices[slow:] - prices[slow - 1 : -1]) - COST * np.abs(np.diff(position, prepend=0))
    return gains


def sharpe(gains: Any) -> float:
    """Return the mean gain over its deviation, for a year."""
    return float(gains.mean() / (gains.std() + 1e-9) * DAYS**0.5)


def back_test(config: dict[str, Any], prices: Any) -> dict[str, float]:
    """Return how good a rule was in each span from the beginning to a year, and over all of them."""
    gains = trade(prices, config["fast"], config["fast"] + config["more"], config["band"])
    spans = {f"until_{year}": sharpe(gains[: year * DAYS]) for year in range(2, YEARS)}
    return spans | {"whole": sharpe(gains)}


def main() -> None:
    """Search once, then trade each year with what was known before it."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--trials", type=int, default=20_000, help="how many (default: %(default)s)")
    given = parser.parse_args()

    prices = make_prices(seed=1)
    np.random.seed(0)  # so that every run tries the same configs
    space = {"fast": tune.randint(2, 40), "more": tune.randint(2, 160), "band": tune.uniform(0, 0.02)}
    started = perf_counter()
    results = tune.maximize(
        tune.with_parameters(back_test, prices=prices),
        space,
        metric="whole",
        num_samples=given.trials,
        reuse_actors=True,
    )
    print(f"{len(results):,} back-tests in {perf_counter() - started:.1f} s")
    print(f"with hindsight: {results.best.metrics['whole']:.2f} a year, by {results.best.config}")
    gains = []
    for year in range(2, YEARS):
        config = results.get_best_result(metric=f"until_{year}", mode="max").config
        traded = trade(prices, config["fast"], config["fast"] + config["more"], config["band"])
        gains.append(traded[year * DAYS : (year + 1) * DAYS])
        print(f"year {year + 1}: {sharpe(gains[-1]):5.2f} with a mean of {config['fast']:2} days")
    print(f"walk-forward: {sharpe(np.concatenate(gains)):.2f} a year")


if __name__ == "__main__":
    main()
