"""Converts the stack samples of workers to speedscope's file format."""

from collections.abc import Iterable
from typing import Any

from zmesh._version import __version__

SAMPLE_INTERVAL_S = 0.01  # the time that one sample represents
SCHEMA = "https://www.speedscope.app/file-format-schema.json"


def speedscope(stacks: Iterable[dict[str, int]], name: str) -> dict[str, Any]:
    """Return a profile that https://www.speedscope.app can display.

    Args:
        stacks: One dict per worker, which maps each stack to its number of samples. A stack has one line per frame,
            outermost first. Each line contains the function's name, file and first line number, separated by tabs.
        name: The title of the profile.
    """
    indexes: dict[str, int] = {}
    total: dict[str, int] = {}
    for counts in stacks:
        for stack, count in counts.items():
            total[stack] = total.get(stack, 0) + count
    samples = [[indexes.setdefault(frame, len(indexes)) for frame in stack.split("\n")] for stack in total]
    weights = [count * SAMPLE_INTERVAL_S for count in total.values()]
    frames = []
    for frame in indexes:
        function, _, rest = frame.partition("\t")
        file, _, line = rest.rpartition("\t")
        frames.append({"name": function, "file": file, "line": int(line) if line.isdecimal() else 0})
    profile = {
        "type": "sampled",
        "name": name,
        "unit": "seconds",
        "startValue": 0,
        "endValue": sum(weights),
        "samples": samples,
        "weights": weights,
    }
    return {
        "$schema": SCHEMA,
        "shared": {"frames": frames},
        "profiles": [profile],
        "name": name,
        "exporter": f"zmesh {__version__}",
    }
