"""Learn to play Pong from its pixels: nets of torch, on a GPU if there is one, and games in actors on all cores.

Shows: pictures as observations, an environment made of another one, `workers=`. Needs the `rl-torch` and
`rl-show` extras, and ale-py. An episode is one point here, so a return of 1 means that the policy wins each.
"""

import argparse
from typing import Any

import ale_py
import gymnasium
import numpy as np
from gymnasium import spaces

from zmesh import rl

UP, DOWN = 2, 3


class Pong(gymnasium.Env[Any, Any]):
    """Shows what moves on the table in the last three steps, in 40 x 40 pixels."""

    observation_space = spaces.Box(0, 255, (40, 40, 3), np.uint8)
    action_space = spaces.Discrete(3)
    metadata = {"render_modes": ["rgb_array"], "render_fps": 15}  # noqa: RUF012  # as gymnasium has it

    def __init__(self, render_mode: str | None = None) -> None:
        gymnasium.register_envs(ale_py)
        options = {"obs_type": "grayscale", "frameskip": 4, "repeat_action_probability": 0.0}
        self.game, self.render_mode = gymnasium.make("ALE/Pong-v5", render_mode=render_mode, **options), render_mode
        self.is_over = True
        self.seen = np.zeros(self.observation_space.shape, np.uint8)

    def look(self, screen: Any) -> Any:
        """Return the last pictures with a new one, each pixel the brightest of 16."""
        table = np.where(screen[34:194] == screen[34, 0], 0, 255).astype(np.uint8)  # in whose corner nothing moves
        new = table.reshape(40, 4, 40, 4).max((1, 3))
        self.seen = np.dstack([self.seen[:, :, 1:], new])
        return self.seen

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[Any, dict[str, Any]]:
        """Begin a point, and a game if the last one is over."""
        if seed is not None or self.is_over:
            screen, _ = self.game.reset(seed=seed)
            self.is_over = False
            self.look(screen)
        return self.seen, {}

    def step(self, action: int) -> tuple[Any, float, bool, bool, dict[str, Any]]:
        """Move the bat, for four frames."""
        screen, reward, is_over, is_cut, info = self.game.step((0, UP, DOWN)[action])
        self.is_over = is_over or is_cut
        return self.look(screen), float(reward), reward != 0 or is_over, is_cut, info

    def render(self) -> Any:
        """Return the screen."""
        return self.game.render()


def main() -> None:
    """Train, draw the curve, and play a game."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=160_000, help="(default: %(default)s)")
    parser.add_argument("--workers", type=int, default=2, help="actors that play")
    given = parser.parse_args()

    algo = rl.train(
        Pong,
        steps=given.steps,
        seed=0,
        workers=given.workers,
        train_batch_size=2048,
        num_epochs=4,
        entropy_coeff=0.01,
    )
    algo.plot("pong.png")
    algo.save_to_path("pong")

    game, module, points = Pong(), algo.get_module(), {1: 0, -1: 0}
    observation, _ = game.reset(seed=1)
    while not game.is_over:
        observation, reward, _, _, _ = game.step(module.action(observation))
        if reward:
            points[int(reward)] += 1
    print(f"the policy plays {points[1]} : {points[-1]}; the curve is in pong.png")


if __name__ == "__main__":
    main()
