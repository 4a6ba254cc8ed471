"""Tasks with a name or other options each share one registration of their function."""

import gc
import os
import random
import sys
import weakref

import pytest

import zmesh
from zmesh._core.records import Spec, Task
from zmesh._core.tasks.batch import Batch
from zmesh.exceptions import ConfigError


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


def test_a_function_with_several_task_names_is_sent_once():
    base, batch, known = Spec(0, b"job", "function", {}, blob=b"code"), Batch(), {}
    for index in range(1, 6):
        batch.add(Task(index, base.renamed(index, f"task {index}", ""), b"", 0), known, None)
    assert sum(b"code" in record for record in batch.specs) == 1


@pytest.mark.parametrize("seed", range(2))
def test_repeated_options_give_each_task_its_own_options_and_the_current_variables(seed, monkeypatch):
    generator, items = random.Random(seed), [0]

    def report():
        context = zmesh.get_runtime_context()
        return context.get_task_name(), context.get_assigned_resources()["CPU"], list(items), os.environ.get("STEP")

    choices = [{}, {"name": "a"}, {"name": "b"}, {"name": ""}, {"num_cpus": 0.5}, {"num_cpus": 2, "name": "c"}]
    choices += [{"num_cpus": None}, {"name": None}, {"max_retries": 1}, {"resources": {}}]
    with zmesh.init("local", num_cpus=2):
        functions = [(zmesh.remote(report), {}), (zmesh.remote(name="d")(report), {"name": "d"})]
        refs, expected = [], []
        for step in range(300):
            if generator.random() < 0.05:
                items.append(step)
            if generator.random() < 0.03:
                monkeypatch.setenv("STEP", str(step))
            (parent, inherited), given = generator.choice(functions), generator.choice(choices)
            function, options = parent.options(**given), inherited | given
            if generator.random() < 0.03:
                functions.append((function, options))
            refs.append(function.remote())
            name, cpus = options.get("name") or report.__qualname__, options.get("num_cpus") or 1
            expected.append((name, cpus, list(items), os.environ.get("STEP")))
        assert zmesh.get(refs) == expected


def test_an_option_is_validated_even_if_an_equal_value_was_accepted():
    task = zmesh.remote(abs)
    task.options(max_retries=1)
    with pytest.raises(ConfigError, match="max_retries"):
        task.options(max_retries=1.0)


def test_repeated_options_do_not_keep_a_captured_ref_alive():
    with zmesh.init("local", num_cpus=1):
        refs = [zmesh.put(1)]
        task, watched = zmesh.remote(lambda: zmesh.get(refs[0])), weakref.ref(refs[0])
        assert zmesh.get([task.options(num_cpus=0.5).remote() for _ in range(3)]) == [1, 1, 1]
        refs.clear()
        gc.collect()
        assert watched() is None


def test_options_create_no_reference_cycle():
    def function():
        pass

    watched = weakref.ref(function)
    gc.disable()
    try:
        zmesh.remote(function).options(num_cpus=0.5, name="a").options(max_retries=1)
        del function
        assert watched() is None
    finally:
        gc.enable()
