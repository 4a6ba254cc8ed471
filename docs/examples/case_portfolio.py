"""Compute efficient frontiers with Monte Carlo value at risk, and check them against the closed-form solution.

Kill the program and run it again: finished portfolios come from the cache. Needs SciPy and matplotlib.
"""

import argparse
from statistics import NormalDist
from typing import NamedTuple

import numpy as np
from matplotlib.figure import Figure
from scipy.optimize import minimize

import zmesh

ASSETS, DAYS, DAYS_PER_YEAR = 40, 2520, 252
HORIZON_DAYS, TAIL = 10, 0.01  # the value at risk is the loss over ten days that is exceeded in 1% of the scenarios
CHUNK = 100_000  # scenarios in memory at a time


class Portfolio(NamedTuple):
    """A point on a frontier. Returns and volatilities are annual."""

    target: float
    long_only: bool
    weights: np.ndarray
    volatility: float
    value_at_risk: float


def simulate_returns() -> np.ndarray:
    """Return ten years of daily returns from a model with three factors. Replace this with your own prices."""
    rng = np.random.default_rng(0)
    loadings = rng.normal([1.0, 0.0, 0.0], 0.35, (ASSETS, 3))
    factors = rng.normal([4e-4, 0.0, 0.0], [0.009, 0.005, 0.004], (DAYS, 3))
    return factors @ loadings.T + rng.normal(0.0, rng.uniform(0.005, 0.015, ASSETS), (DAYS, ASSETS))


def moments(returns: np.ndarray, days: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the mean and the covariance of the returns over a number of days."""
    return days * returns.mean(axis=0), days * np.cov(returns, rowvar=False)


def optimize(returns: np.ndarray, target: float, long_only: bool) -> np.ndarray:
    """Return the weights with the least variance among those that reach the target return."""
    mean, covariance = moments(returns, DAYS_PER_YEAR)
    rows = np.stack([np.ones(ASSETS), mean])
    solution = minimize(
        lambda weights: (weights @ covariance @ weights, 2 * covariance @ weights),
        np.full(ASSETS, 1 / ASSETS),
        jac=True,
        method="SLSQP",
        bounds=[(0, None)] * ASSETS if long_only else None,
        constraints={"type": "eq", "fun": lambda weights: rows @ weights - [1, target], "jac": lambda _: rows},
        options={"ftol": 1e-14, "maxiter": 1000},
    )
    if not solution.success:
        raise RuntimeError(f"no portfolio with a return of {target:.1%}: {solution.message}")
    return solution.x


@zmesh.remote(memo=True)
def evaluate(returns: np.ndarray, target: float, long_only: bool, scenarios: int, seed: int) -> Portfolio:
    """Optimise one portfolio, and estimate its value at risk from correlated scenarios for all assets."""
    weights, rng = optimize(returns, target, long_only), np.random.default_rng(seed)
    mean, covariance = moments(returns, HORIZON_DAYS)
    gains = [
        rng.multivariate_normal(mean, covariance, min(CHUNK, scenarios - done), method="cholesky") @ weights
        for done in range(0, scenarios, CHUNK)
    ]
    volatility = np.sqrt(weights @ moments(returns, DAYS_PER_YEAR)[1] @ weights)
    print(f"computed {'long-only' if long_only else 'unconstrained'} portfolio for {target:.1%}")
    return Portfolio(target, long_only, weights, volatility, -np.quantile(np.concatenate(gains), TAIL))


def markowitz(returns: np.ndarray, target: float) -> np.ndarray:
    """Return the optimal weights in closed form, if short positions are allowed."""
    mean, covariance = moments(returns, DAYS_PER_YEAR)
    rows = np.stack([np.ones(ASSETS), mean])
    directions = np.linalg.solve(covariance, rows.T)
    return directions @ np.linalg.solve(rows @ directions, [1, target])


def normal_value_at_risk(returns: np.ndarray, weights: np.ndarray, scenarios: int) -> tuple[float, float]:
    """Return the exact value at risk, and the standard error of an estimate from that many scenarios."""
    mean, covariance = moments(returns, HORIZON_DAYS)
    gain = NormalDist(mean @ weights, np.sqrt(weights @ covariance @ weights))
    quantile = gain.inv_cdf(TAIL)
    return -quantile, np.sqrt(TAIL * (1 - TAIL) / scenarios) / gain.pdf(quantile)


def check(returns: np.ndarray, portfolios: list[Portfolio], scenarios: int) -> None:
    """Compare the weights and the values at risk with the closed-form solutions."""
    weight_error = standard_errors = 0.0
    for portfolio in portfolios:
        if not portfolio.long_only:
            weight_error = max(weight_error, abs(portfolio.weights - markowitz(returns, portfolio.target)).max())
        exact, standard_error = normal_value_at_risk(returns, portfolio.weights, scenarios)
        standard_errors = max(standard_errors, abs(portfolio.value_at_risk - exact) / standard_error)
    print(f"weights: within {weight_error:.0e} of the closed form")
    print(f"value at risk: within {standard_errors:.1f} standard errors of the closed form")
    if weight_error > 1e-4 or standard_errors > 4.5:
        raise SystemExit("the results differ from the closed form")


def draw(returns: np.ndarray, portfolios: list[Portfolio], path: str) -> None:
    """Plot the expected return against volatility and against value at risk."""
    figure = Figure(figsize=(8, 3.4), layout="constrained")
    left, right = figure.subplots(1, 2, sharey=True)
    mean, covariance = moments(returns, DAYS_PER_YEAR)
    left.scatter(np.sqrt(covariance.diagonal()), mean, s=10, color="0.65", label="single assets")
    for long_only, label in ((False, "short positions allowed"), (True, "long only")):
        frontier = [one for one in portfolios if one.long_only == long_only]
        targets = [one.target for one in frontier]
        left.plot([one.volatility for one in frontier], targets, ".-", label=label)
        right.plot([one.value_at_risk for one in frontier], targets, ".-")
    left.set(xlabel="annual volatility", ylabel="expected annual return")
    right.set(xlabel="99 % value at risk over ten days")
    figure.legend(loc="outside upper center", ncols=3, frameon=False)
    for axes in (left, right):
        axes.xaxis.set_major_formatter("{x:.0%}")
        axes.yaxis.set_major_formatter("{x:.0%}")
        axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(path, dpi=110)


def main() -> None:
    """Compute both frontiers, check them and plot them."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--points", type=int, default=24, help="portfolios on each frontier")
    parser.add_argument("--scenarios", type=int, default=2_000_000, help="for each portfolio")
    parser.add_argument("--cache", default="portfolio-cache", help="a directory or URL that all hosts can reach")
    options = parser.parse_args()

    zmesh.init(memo=options.cache)
    returns = simulate_returns()
    shared = zmesh.put(returns)  # one copy on each host, however many tasks read it
    mean, covariance = moments(returns, DAYS_PER_YEAR)
    lowest = np.average(mean, weights=np.linalg.solve(covariance, np.ones(ASSETS)))  # of the minimum-variance portfolio
    targets = np.linspace(lowest, np.quantile(mean, 0.97), options.points)
    cases = [(target, long_only) for long_only in (False, True) for target in targets.tolist()]
    portfolios = zmesh.get([evaluate.remote(shared, *case, options.scenarios, seed) for seed, case in enumerate(cases)])

    safest = min((one for one in portfolios if one.long_only), key=lambda one: one.value_at_risk)
    print(f"safest long-only portfolio: return {safest.target:.1%}, value at risk {safest.value_at_risk:.2%}")
    check(returns, portfolios, options.scenarios)
    draw(returns, portfolios, "portfolio.png")


if __name__ == "__main__":
    main()
