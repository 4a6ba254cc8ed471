"""hydra-ray-launcher: a multirun. The serial path is Hydra's basic launcher."""

import sys
from pathlib import Path

import hydra
from job import PARALLEL, finish, size

JOBS, TERMS = size((4, 1000), (100, 3_000_000))


@hydra.main(config_path=None)
def main(config):
    number = config.n  # each access takes tens of microseconds
    Path(config.folder, f"{number}.out").write_text(str(sum(term * number % 7 for term in range(TERMS))))


launcher = f"hydra/launcher={'ray' if PARALLEL else 'basic'}"
sys.argv[1:] = ["--multirun", launcher, f"+n=range({JOBS})", f"+folder={Path.cwd()}"]
main()
finish([Path(f"{number}.out").read_text() for number in range(JOBS)])
