"""Learning curve plots and episode videos."""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from zmesh._base.extras import missing_package
from zmesh.exceptions import ConfigError
from zmesh.rl._learners.fragment import MAX_EPISODE_STEPS, Episode

WINDOW = 100  # episodes in the moving average
EPISODE_COLOR, MEAN_COLOR, GRID_COLOR = "#9db7d5", "#1f5fa8", "#eceff2"
FRAME_S = 0.08  # duration of a video frame; browsers slow down shorter frames
VIDEO_WIDTH_MAX = 300  # in pixels


def plot(episodes: Sequence[Episode], threshold: float | None, path: Any) -> None:
    """Plot each episode's return, and a moving average of 100 episodes, against the number of steps."""
    try:
        from matplotlib.figure import Figure
    except ImportError:
        raise missing_package("plot()", "matplotlib") from None
    if not episodes:
        raise ConfigError("there is nothing to plot because no episode has finished yet. Train for more steps")
    steps, totals = np.array([episode.step for episode in episodes]), np.array([episode.total for episode in episodes])
    figure = Figure(figsize=(7, 3.5), layout="constrained")
    axes = figure.add_subplot()
    axes.plot(steps, totals, ".", color=EPISODE_COLOR, markersize=3, markeredgewidth=0, label="an episode")
    width = min(WINDOW, len(totals))
    means = np.convolve(totals, np.ones(width) / width, "valid")
    axes.plot(steps[width - 1 :], means, color=MEAN_COLOR, linewidth=2, label=f"mean of {width}")
    if threshold is not None:
        axes.axhline(threshold, color="black", linewidth=0.8, linestyle=":", label="solved")
    axes.set(xlabel="steps", ylabel="return", xlim=(0, None))
    if totals.min() >= 0:
        axes.set_ylim(0, None)
    axes.xaxis.set_major_formatter("{x:,.0f}")
    axes.grid(color=GRID_COLOR)
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False)
    figure.savefig(path, dpi=110)


def record(env: Any, act: Any, path: Any) -> float:
    """Record one episode as a GIF, and return the episode's return.

    Args:
        env: An environment with the render mode "rgb_array".
        act: Returns the action for an observation.
        path: The output file.

    Raises:
        ConfigError: The environment does not render images, or the path does not end in ".gif".
    """
    if Path(path).suffix.lower() != ".gif":
        raise ConfigError(f"record() writes a GIF, so the path must end in .gif; got {path}")
    try:
        from PIL import Image
    except ImportError:
        raise missing_package("record()", "Pillow") from None
    steps_per_frame = max(1, round(FRAME_S * (env.metadata.get("render_fps") or 30)))
    frames, total, steps, has_ended = [], 0.0, 0, False
    observation, _ = env.reset(seed=0)
    while not has_ended and steps < MAX_EPISODE_STEPS:
        if steps % steps_per_frame == 0:
            picture = Image.fromarray(_rendered(env))
            scale = min(1, VIDEO_WIDTH_MAX / picture.width)
            frames.append(picture.resize((round(picture.width * scale), round(picture.height * scale))).quantize(16))
        observation, reward, terminated, truncated, _ = env.step(act(observation))
        total, steps, has_ended = total + float(reward), steps + 1, terminated or truncated
    frames[0].save(Path(path), save_all=True, append_images=frames[1:], duration=round(1000 * FRAME_S), loop=0)
    return total


def _rendered(env: Any) -> Any:
    try:
        frame = env.render()
    except NotImplementedError:  # raised by gymnasium.Env without a message
        frame = None
    if getattr(frame, "dtype", None) != np.uint8:
        raise ConfigError(
            "record() requires render() to return a uint8 array of shape (height, width, 3) for "
            f'render_mode="rgb_array"; got {frame!r}'
        )
    return frame


def allow_headless_rendering() -> None:
    """Make pygame render off-screen if there is no display."""
    if not {"DISPLAY", "WAYLAND_DISPLAY"} & os.environ.keys():
        os.environ.setdefault("SDL_VIDEODRIVER", "dummy")
