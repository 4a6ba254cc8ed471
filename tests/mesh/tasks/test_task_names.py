"""Tasks with a name each share one registration of their function."""

import os
import random
import sys

import pytest

import zmesh
from zmesh._core.records import Spec, Task
from zmesh._core.tasks.batch import Batch


@pytest.mark.parametrize("seed", range(2))
def test_each_named_task_sees_its_name_and_the_drivers_state_at_submission(seed, tmp_path, monkeypatch):
    generator, items, number = random.Random(seed), [0], 0

    def state():
        return number, list(items), os.getcwd(), os.environ.get("STEP"), sys.argv[-1]

    task = zmesh.remote(lambda: (zmesh.get_runtime_context().get_task_name(), state()))
    changes = [
        lambda step: items.append(step),
        lambda step: monkeypatch.setenv("STEP", step),
        lambda step: monkeypatch.setattr(sys, "argv", ["program", step]),
        lambda step: (tmp_path / step).mkdir(exist_ok=True) or monkeypatch.chdir(tmp_path / step),
    ]
    for _ in range(2):
        with zmesh.init("local", num_cpus=2):
            refs, expected = [], []
            for step in range(400):
                number += generator.random() < 0.02
                if generator.random() < 0.08:
                    generator.choice(changes)(str(step))
                name = f"task {generator.choice([0, step])}"
                others = generator.choice([{}, {}, {}, {"max_retries": 1}, {"scheduling_strategy": "SPREAD"}])
                refs.append(task.options(name=name, **others).remote())
                expected.append((name, state()))
            assert zmesh.get(refs) == expected


@pytest.mark.parametrize(("accepts_renamed", "copies"), [(True, 1), (False, 5)])
def test_a_function_with_several_task_names_is_sent_once_unless_the_worker_runs_an_older_release(
    accepts_renamed, copies
):
    base, batch, known = Spec(0, b"job", "function", {}, blob=b"code"), Batch(accepts_renamed), {}
    for index in range(1, 6):
        batch.add(Task(index, base.renamed(index, f"task {index}", ""), b"", 0), known, None)
    assert sum(b"code" in record for record in batch.specs) == copies
