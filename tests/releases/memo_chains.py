"""Makes chains of cached calls whose keys differ between releases. It runs with any release.

    python memo_chains.py ADDRESS EXIT_CODE BRANCH...

It prints {case: result}. Each result is random, so an equal one in a later run has come from the cache.
"""

import json
import os
import random
import sys
import uuid

import zmesh
from zmesh.util.checkpoint import Store

MISSING = object()


@zmesh.remote(memo=os.path.abspath("memo"))
def call(*values):
    return uuid.uuid4().hex


def old_values():
    """Return values that 0.1.0, 0.2.0 and 0.3.0 each hashed otherwise than 0.5.0."""
    return [Store("states"), MISSING, zmesh.data.range(3)]


@zmesh.remote
def nested(branch):
    return zmesh.get(call.remote("nested", branch, call.remote(old_values())))


def mark():
    os.environ["HOOK_HAS_RUN"] = "yes"


def chains(branch):
    first = call.remote(old_values())
    second = call.remote(branch, first)
    pending = zmesh.remote(old_values).remote()
    refs = {
        "first": first,
        "second": second,
        "third": call.remote({"inputs": [second]}),
        "first again": call.remote("again", branch, call.remote(old_values())),
        "in a closure": call.remote(branch, lambda: first),
        "with a dataset": call.remote(branch, first, zmesh.data.range(4)),
        "in a worker": call.remote(branch, pending),
        "in a worker, after a call": call.remote(branch, second, pending),
        "in a task": nested.remote(branch),
    }
    results = {f"{branch} {case}": zmesh.get(ref) for case, ref in refs.items()}
    return results | {f"{branch} map": next(iter(zmesh.map(call, [[branch, *old_values()]])))}


def main(address, exit_code, *branches):
    random.seed(1)
    has_hook = zmesh.__version__ >= "0.4"
    settings = {"num_cpus": 2} if address == "local" else {}
    zmesh.init(address, runtime_env={"worker_process_setup_hook": mark} if has_hook else None, **settings)
    if has_hook:
        assert zmesh.get(zmesh.remote(lambda: os.environ["HOOK_HAS_RUN"]).remote()) == "yes"
    json.dump({case: result for branch in branches for case, result in chains(branch).items()}, sys.stdout)
    sys.exit(int(exit_code))


if __name__ == "__main__":
    main(*sys.argv[1:])
