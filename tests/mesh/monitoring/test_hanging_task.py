"""A task that hangs is easy to find."""

import time

import pytest

import zmesh
from tests.until import until
from zmesh.util.state import list_tasks


@pytest.mark.slow
def test_the_task_that_has_run_longest_is_listed_first_despite_many_failures():
    with zmesh.init("local", num_cpus=2):
        failing = zmesh.remote(lambda: 1 / 0)
        for _ in range(20):
            with pytest.raises(ZeroDivisionError):
                zmesh.get(failing.remote())
        refs, names = [], ["older", "newer"]
        for name in names:
            refs.append(zmesh.remote(lambda: time.sleep(600)).options(name=name).remote())
            until(lambda: [task["name"] for task in list_tasks(limit=5)][: len(refs)] == names[: len(refs)])
        for ref in refs:
            zmesh.cancel(ref, force=True)
        zmesh.wait(refs, num_returns=2)
