"""Run a store for 12 days: train a policy for an environment of your own, and set it beside the best one there is.

Each morning the store orders pieces, each day some are sold, and each night the rest costs storage. The world is
small enough to work out the best orders, so that it shows what was learned.

Shows: an environment as a class, `rl.train` with it, and how a policy is asked. Needs the `rl` and `rl-show`
extras.
"""

import argparse
from typing import Any

import gymnasium
import numpy as np

from zmesh import rl

DAYS, ROOM, ORDERS = 12, 12, 7  # a day's order is 0 to 6 pieces
COST, PRICE, STORAGE = 4.0, 10.0, 1.0  # of a piece
SHOWN = 6  # with more in stock both order nothing
DEMAND = np.array([0.05, 0.1, 0.2, 0.25, 0.2, 0.1, 0.1])  # how likely 0 to 6 customers are


class Store(gymnasium.Env):
    """Shows what is in stock and how many days are left."""

    observation_space = gymnasium.spaces.Box(0, 12, (2,), np.float32)
    action_space = gymnasium.spaces.Discrete(ORDERS)

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[Any, dict[str, Any]]:
        """Begin with an empty store."""
        super().reset(seed=seed)
        self.stock, self.left = 0, DAYS
        return self.seen(), {}

    def seen(self) -> Any:
        """Return the observation."""
        return np.array([self.stock, self.left], np.float32)

    def step(self, order: int) -> tuple[Any, float, bool, bool, dict[str, Any]]:
        """Live a day."""
        customers = self.np_random.choice(len(DEMAND), p=DEMAND)
        self.stock, earned = day(self.stock, order, customers)
        self.left -= 1
        return self.seen(), earned, self.left == 0, False, {}


def day(stock: int, order: int, customers: int) -> tuple[int, float]:
    """Return the stock after a day, and what was earned."""
    full = min(ROOM, stock + order)
    sold = min(full, customers)
    return full - sold, PRICE * sold - COST * order - STORAGE * (full - sold)


def best_orders() -> tuple[Any, float]:
    """Work out the best order for each stock and number of days left, and what it earns, from the last day back."""
    worth = np.zeros((DAYS + 1, ROOM + 1))
    orders = np.zeros((DAYS + 1, ROOM + 1), int)
    for left in range(1, DAYS + 1):
        for stock in range(ROOM + 1):
            earned = np.zeros(ORDERS)
            for order in range(ORDERS):
                for customers, chance in enumerate(DEMAND):
                    after, money = day(stock, order, customers)
                    earned[order] += chance * (money + worth[left - 1, after])
            orders[left, stock], worth[left, stock] = earned.argmax(), earned.max()
    return orders[1:], worth[DAYS, 0]


def draw(tables: dict[str, Any], path: str) -> None:
    """Draw the orders of several policies, one beside the other."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7, 2.6), layout="constrained")
    for axes, (title, orders) in zip(figure.subplots(1, len(tables), sharey=True), tables.items(), strict=True):
        axes.imshow(orders.T, cmap="Blues", vmin=0, vmax=2 * ORDERS, aspect="auto", origin="lower")
        for (left, stock), order in np.ndenumerate(orders):
            axes.text(left, stock, order, ha="center", va="center", fontsize=8)
        axes.set(title=title, xlabel="days left", ylabel="in stock")
        axes.set_xticks(range(DAYS), range(1, DAYS + 1))
    figure.savefig(path, dpi=110)


def main() -> None:
    """Train, compare, draw."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, help="by default each run is another")
    parser.add_argument("--steps", type=int, default=150_000)
    given = parser.parse_args()

    algo = rl.train(Store, steps=given.steps, seed=given.seed, evaluation_duration=1000)
    earned = algo.evaluate()["env_runners"]["episode_return_mean"]
    best, possible = best_orders()
    print(f"the policy earns {earned:.0f} in 12 days, {earned / possible:.0%} of what is possible")
    states = [(stock, left) for left in range(1, DAYS + 1) for stock in range(ROOM + 1)]
    learned = algo.get_module().forward_inference({"obs": np.array(states, np.float32)})["actions"]
    tables = {"learned": learned.reshape(DAYS, ROOM + 1), "optimal": best}
    draw({title: orders[:, :SHOWN] for title, orders in tables.items()}, "orders.png")


if __name__ == "__main__":
    main()
