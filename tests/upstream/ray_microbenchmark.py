"""Runs Ray's own microbenchmark on zmesh, unchanged except that its part for Ray Client is left out.

    zmesh as-ray python -m tests.upstream.ray_microbenchmark RAY_DIRECTORY [--once]

RAY_DIRECTORY is the package `ray` of an installed wheel. With --once, each benchmark is called once and not timed.
"""

import runpy
import sys
from pathlib import Path
from types import ModuleType


def provide(name, **values):
    sys.modules[name] = module = ModuleType(name)
    vars(module).update(values)


def call_once(name, function, *args, **kwargs):
    function()
    print("ran", name, flush=True)
    return []


def run(ray_directory, timeit):
    """Run the benchmark with this function as its timer."""
    provide("ray._private.ray_microbenchmark_helpers", timeit=timeit)
    provide("ray._private.ray_client_microbenchmark", main=lambda results: None)
    runpy.run_path(str(Path(ray_directory, "_private", "ray_perf.py")), run_name="__main__")


if __name__ == "__main__":
    helpers = runpy.run_path(str(Path(sys.argv[1], "_private", "ray_microbenchmark_helpers.py")))
    run(sys.argv[1], call_once if "--once" in sys.argv else helpers["timeit"])
