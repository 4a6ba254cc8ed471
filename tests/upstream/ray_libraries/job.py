"""What `__main__.py` asks of a job, and how the job gives its result."""

import json
import os
from pathlib import Path

CPUS = 2  # of each host
HOSTS = int(os.environ.get("JOB_HOSTS", "1"))
PARALLEL = os.environ.get("JOB_PARALLEL", "1") == "1"  # else the job takes the library's path without Ray


def size(small, large):
    """Choose between the size for a test and the size that takes Ray at least 30 seconds."""
    return large if os.environ.get("JOB_LARGE") == "1" else small


def start_ray():
    if PARALLEL:
        import ray

        ray.init(num_cpus=CPUS, include_dashboard=False)


def finish(result):
    """Store the result, which consists of lists, dicts, strings, numbers and arrays."""
    Path("result.json").write_text(json.dumps(result, default=lambda array: array.tolist()))
