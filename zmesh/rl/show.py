"""Pictures of a training: its curve, and a film of an episode."""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from zmesh.exceptions import ConfigError
from zmesh.rl.learners.fragment import STEPS_MAX, Episode

WINDOW = 100  # episodes of which the line is the mean
PALE, DEEP, GRID = "#9db7d5", "#1f5fa8", "#eceff2"
FRAME_S = 0.08  # of the film; browsers show shorter ones more slowly
PIXELS_MAX = 300  # the width of the film


def plot(episodes: Sequence[Episode], threshold: float | None, path: Any) -> None:
    """Draw the return of each episode as a dot, and the mean of 100 as a line, over the steps."""
    try:
        from matplotlib.figure import Figure
    except ImportError:
        raise ConfigError("plot() needs matplotlib: pip install matplotlib") from None
    if not episodes:
        raise ConfigError("no episode has ended yet, so there is nothing to plot: train for more steps")
    steps, totals = np.array([one.step for one in episodes]), np.array([one.total for one in episodes])
    figure = Figure(figsize=(7, 3.5), layout="constrained")
    axes = figure.add_subplot()
    axes.plot(steps, totals, ".", color=PALE, markersize=3, markeredgewidth=0, label="an episode")
    width = min(WINDOW, len(totals))
    means = np.convolve(totals, np.ones(width) / width, "valid")
    axes.plot(steps[width - 1 :], means, color=DEEP, linewidth=2, label=f"mean of {width}")
    if threshold is not None:
        axes.axhline(threshold, color="black", linewidth=0.8, linestyle=":", label="solved")
    axes.set(xlabel="steps", ylabel="return", xlim=(0, None))
    if totals.min() >= 0:
        axes.set_ylim(0, None)
    axes.xaxis.set_major_formatter("{x:,.0f}")
    axes.grid(color=GRID)
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False)
    figure.savefig(path, dpi=110)


def record(env: Any, act: Any, path: Any) -> float:
    """Write a film of one episode as a GIF, and return its return.

    Args:
        env: with the render mode "rgb_array".
        act: returns the action for an observation.
        path: of the file.

    Raises:
        ConfigError: the environment gives no pictures, or the file is to be no GIF.
    """
    if Path(path).suffix.lower() != ".gif":
        raise ConfigError(f"record() writes a GIF, so the name must end in .gif: {path}")
    try:
        from PIL import Image
    except ImportError:
        raise ConfigError("record() needs Pillow: pip install pillow") from None
    every = max(1, round(FRAME_S * (env.metadata.get("render_fps") or 30)))
    frames, total, steps, has_ended = [], 0.0, 0, False
    observation, _ = env.reset(seed=0)
    while not has_ended and steps < STEPS_MAX:
        if steps % every == 0:
            picture = Image.fromarray(_rendered(env))
            scale = min(1, PIXELS_MAX / picture.width)
            frames.append(picture.resize((round(picture.width * scale), round(picture.height * scale))).quantize(16))
        observation, reward, is_over, is_cut, _ = env.step(act(observation))
        total, steps, has_ended = total + float(reward), steps + 1, is_over or is_cut
    frames[0].save(Path(path), save_all=True, append_images=frames[1:], duration=round(1000 * FRAME_S), loop=0)
    return total


def _rendered(env: Any) -> Any:
    try:
        found = env.render()
    except NotImplementedError:  # of gymnasium.Env, without a text
        found = None
    if getattr(found, "dtype", None) != np.uint8:
        raise ConfigError(
            'record() films what render() returns for render_mode="rgb_array": it must be an array of bytes of '
            f"shape (height, width, 3), not {found!r}"
        )
    return found


def without_screen() -> None:
    """Have pygame draw in memory where there is no screen."""
    if not {"DISPLAY", "WAYLAND_DISPLAY"} & os.environ.keys():
        os.environ.setdefault("SDL_VIDEODRIVER", "dummy")
