"""Draws some or all pictures of docs/libraries/rl.md: `python -m docs.pictures.rl` in the root of the clone.

They are what the examples leave; that takes some minutes. Needs the `rl`, `rl-show`, `serve` and `tune` extras,
and box2d. The curves of all algorithms are drawn by perf/benchmarks/learning.py.
"""

import pathlib
import shutil
import subprocess
import sys
import tempfile

HERE = pathlib.Path(__file__).parent
BYTES_MAX = 150_000
PICTURES = {  # {example: {what it leaves: its name here}}
    "rl_cartpole.py --seed 0": {"curve.png": "cartpole.png", "episode.gif": "pole.gif"},
    "rl_own_env.py --seed 0": {"orders.png": "orders.png"},
    "rl_pendulum.py --seed 0": {"pendulum.gif": "pendulum.gif"},
    "rl_lunar_lander.py --seeds 3": {"landing.gif": "landing.gif"},
    "serve_policy.py --film served.gif": {"served.gif": "served.gif"},
}


def main() -> None:
    """Run the examples that are named, or all."""
    for command, names in PICTURES.items():
        example, *options = command.split()
        if sys.argv[1:] and example not in sys.argv[1:]:
            continue
        with tempfile.TemporaryDirectory() as folder:
            subprocess.run([sys.executable, HERE.parent / "examples" / example, *options], cwd=folder, check=True)
            for left, name in names.items():
                shutil.copy(pathlib.Path(folder, left), HERE / name)
                size = (HERE / name).stat().st_size
                assert size < BYTES_MAX, f"{name} has {size:,} bytes"


if __name__ == "__main__":
    main()
