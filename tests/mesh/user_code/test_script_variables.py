"""The rule for the script's variables (docs/guides/script-variables.md), on every route from a script to a worker."""

import pathlib
import subprocess
import sys

import pytest

GENERATOR = pathlib.Path(__file__).with_name("generated_scripts.py")


def agree(kind, first, count, *routes):
    command = [sys.executable, str(GENERATOR), kind, str(first), str(count), *routes]
    done = subprocess.run(command, capture_output=True, text=True, timeout=280, check=False)
    assert done.stdout.endswith(f"{count} of {count} agree\n"), done.stdout + done.stderr


@pytest.mark.parametrize(
    ("first", "count"), [(0, 10), *(pytest.param(at, 40, marks=pytest.mark.slow) for at in (10, 50, 90))]
)
def test_calls_see_the_scripts_state_at_submission(first, count):
    agree("readers", first, count)


@pytest.mark.parametrize("kind", ["forked-readers", "forked-pools"])
@pytest.mark.parametrize(("first", "count"), [(0, 25), pytest.param(25, 300, marks=pytest.mark.slow)])
def test_forked_workers_follow_the_same_rules(kind, first, count):
    agree(kind, first, count)


@pytest.mark.slow
@pytest.mark.parametrize(("library", "count"), [("joblib", 15), ("data", 10), ("tune", 3)])
def test_library_calls_see_script_variables_as_they_were_at_submission(library, count):
    pytest.importorskip({"joblib": "joblib", "data": "polars", "tune": "pandas"}[library])
    agree("readers", 1000, count, library)


@pytest.mark.parametrize(("first", "count"), [(0, 4), pytest.param(4, 50, marks=pytest.mark.slow)])
def test_an_executor_shares_globals_between_calls_as_process_pool_executor_does(first, count):
    agree("pools", first, count)


def test_a_class_that_a_result_does_not_contain_cannot_affect_its_consumers(run):
    stderr = run("""
        import threading

        class Helper:
            def read(self):
                return setting

        @zmesh.remote
        class Reader:
            def read(self, _):
                return Helper().read()

        setting = 1
        reader, result = Reader.remote(), zmesh.remote(lambda: bytes(100_000 * Helper().read())).remote()

        class FailsToLoad:
            def __reduce__(self):
                return __import__, ("no_such_package",)

        for setting in (2, FailsToLoad(), *[threading.Lock()] * 2, reader):
            assert zmesh.get([zmesh.remote(len).remote(result), reader.read.remote(result)]) == [100_000, 1]
    """)
    assert "old script variables" not in stderr


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        ("threading.Lock()", "cannot be sent"),
        ("FailsToLoad()", "cannot be loaded"),
        ("bytes(2 << 20)", "too large"),
        ("list(map(zmesh.put, range(40)))", "too large"),
    ],
)
def test_a_class_that_cannot_be_updated_raises(run, value, reason):
    run(f"""
        import threading, pytest

        class Model:
            def read(self):
                return setting

        class FailsToLoad:
            def __reduce__(self):
                return __import__, ("no_such_package",)

        setting = 1
        model = zmesh.remote(list).remote([Model()]).pop.remote()
        setting = {value}
        with pytest.raises(zmesh.exceptions.SerializationError, match="stored Model would use old .*{reason}"):
            zmesh.get(zmesh.remote(lambda model: model.read()).remote(model))
    """)


def test_an_instance_from_an_actor_may_use_large_variables_that_do_not_change(run):
    assert not run("""
        class Model:
            def read(self):
                return len(table)

        table = bytearray(2 << 20)
        model = zmesh.remote(list).remote([Model()]).pop.remote()
        assert zmesh.get(zmesh.remote(lambda model: model.read()).remote(model)) == 2 << 20
    """)


def test_a_task_updates_the_classes_of_its_own_stored_instances(run):
    run("""
        class Model:
            def read(self):
                return rate

        @zmesh.remote
        def sweep():
            global rate
            model, refs = zmesh.put(Model()), []
            for rate in 2, 3, 1:
                refs.append(zmesh.remote(lambda model: model.read()).remote(model))
            return zmesh.get(refs)

        rate = 1
        assert [zmesh.get(sweep.remote()) for _ in range(3)] == [[2, 3, 1]] * 3
    """)


def test_an_update_leaves_the_objects_alone_that_an_instance_shares_with_its_class(run):
    run("""
        MISSING, rate = object(), 1

        class Node:
            def read(self):
                return self.value is MISSING, self.next is Node.END, rate

        Node.END, node = Node(), Node()
        node.value, node.next = MISSING, Node.END
        stored, read = zmesh.put(node), zmesh.remote(lambda node: node.read())
        actor = zmesh.remote(type("Reader", (), {"read": lambda _, node: node.read()})).remote()
        for rate in 1, 2, 2, 3:
            refs = [read.remote(stored), actor.read.remote(stored), actor.read.remote(node)]
            assert zmesh.get(refs) == [(True, True, rate)] * 3
    """)


@pytest.mark.parametrize("holder", ["Node.known", "self.registry", "self.enclosed()"])
@pytest.mark.parametrize("grows", [False, True])
def test_a_stored_instance_stays_in_the_registry_of_its_class(run, holder, grows):
    run(f"""
        import contextlib, pytest

        known, rate = [], 1

        class Node:
            def read(self):
                return self in {holder}, rate

        if {"Node.known" in holder}:
            Node.known = known
        if {holder == "self.registry"}:
            Node.registry = property(lambda self: known)
        if {holder == "self.enclosed()"}:
            Node.enclosed = (lambda registry: lambda self: registry)(known)
        known.append(Node())
        stored, read = zmesh.put(known[0]), zmesh.remote(lambda node: node.read())
        known += [Node()] * {grows}
        for rate in 1, 2:
            with pytest.raises(Exception, match="it shares") if {grows} else contextlib.nullcontext():
                assert zmesh.get(read.remote(stored)) == (True, rate)
    """)


@pytest.mark.parametrize(
    ("first", "count"), [(0, 24), *(pytest.param(first, 60, marks=pytest.mark.slow) for first in (24, 84))]
)
def test_assignments_by_the_script_and_by_workers_combine_as_in_serial_python(first, count):
    command = [sys.executable, str(GENERATOR.with_name("generated_assignments.py")), str(first), str(count)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=280, check=False)
    assert done.stdout == f"{count} of {count} agree\n", done.stdout + done.stderr
    assert not done.stderr


@pytest.mark.parametrize(("change", "instance"), [(1, "Meter()"), (0, "Meter()"), (1, "stored")])
def test_an_actor_keeps_its_state_when_the_script_changes_another_attribute(run, change, instance):
    stderr = run(f"""
        class Meter:
            total = epoch = 0

        @zmesh.remote
        class Runner:
            def add(self, meter):
                type(meter).total += 1
                return meter.total

        runner, stored = Runner.remote(), zmesh.put(Meter())
        for expected in 1, 2, 3:
            Meter.epoch += {change}
            assert zmesh.get(runner.add.remote({instance})) == expected
    """)
    assert not stderr


@pytest.mark.slow
def test_a_tune_trial_does_not_inherit_the_class_state_of_a_stored_instance(run):
    run("""
        from zmesh import tune

        class Meter:
            total = 0

        def train(config):
            meter = zmesh.get(stored)
            type(meter).total += 1
            tune.report({"total": meter.total})

        zmesh.init(num_cpus=1)
        stored, run = zmesh.put(Meter()), tune.RunConfig(storage_path=".", verbose=0)
        results = tune.Tuner(train, param_space={"a": tune.grid_search([1, 2, 3])}, run_config=run).fit()
        assert [result.metrics["total"] for result in results] == [1, 1, 1]
    """)


@pytest.mark.parametrize("extra", ["0", "[]"], ids=["capsule", "mutable"])
def test_each_stored_value_keeps_its_own_variables(run, extra):
    run(f"""
        class Model:
            mean, extra = 0, {extra}
            def read(self):
                return self.mean + offset

        def fit(model, mean):
            type(model).mean = mean
            return model

        @zmesh.remote
        class Reader:
            def read(self, model):
                return model.read()

        def named(model: Model = None):
            return (model or Model()).read()

        zmesh.init(num_cpus=1)
        offset, fit, named = 0, zmesh.remote(fit), zmesh.remote(named)
        models = {{0: zmesh.put(Model())}}
        models[1] = zmesh.remote(lambda: fit.function(Model(), 1)).remote()
        models[2] = fit.remote(fit.remote(zmesh.remote(lambda: fit.function(Model(), 9)).remote(), 8), 2)
        readers = [zmesh.remote(lambda model: model.read()), named, Reader.remote().read]
        in_turn = zmesh.remote(lambda refs: [zmesh.get(ref).read() for ref in refs])
        for offset in 0, 10, 0:
            means = [1, 2, 1, 0, 2, 0, 1]
            for reader in readers:
                assert [zmesh.get(reader.remote(models[mean])) - offset for mean in means] == means, reader
            assert zmesh.get(in_turn.remote([models[mean] for mean in means])) == [mean + offset for mean in means]
            assert zmesh.get(named.remote()) == offset, "the function's own class is unchanged"
    """)


def test_an_imported_function_is_not_searched_and_a_variable_that_cannot_be_hashed_is_never_stale(run):
    library = """
        import functools, threading, zmesh

        def locked(function):
            lock = threading.Lock()
            @functools.wraps(function)
            def wrapper():
                with lock:
                    return function()
            return wrapper

        @locked
        def one():
            return 1

        @zmesh.remote
        @locked
        def task():
            return 1
    """
    run(
        """
        from library import one, task

        class Model:
            def read(self):
                return first["rate"] * first["function"]() + second["rate"]

        first, second = {"function": one, "rate": 1}, {"function": task, "rate": 0}
        with zmesh.Executor(1) as executor:
            assert executor.submit(lambda: one()).result() == 1
        stored, read = zmesh.put(Model()), zmesh.remote(lambda model: model.read())
        for first["rate"], second["rate"] in (2, 0), (2, 10):
            assert zmesh.get(read.remote(stored)) == Model().read()
        """,
        library=library,
    )


def test_reading_a_value_reverts_no_assignment_of_the_task_or_actor(run):
    run("""
        class Settings:
            rate = 0

        def assign(value, rate):
            type(value).rate = rate
            return value

        @zmesh.remote
        def sweep(others):
            refs = [zmesh.put(Settings()) for Settings.rate in (1, 2)]
            seen = [zmesh.get(refs[0]).rate, zmesh.get(others[0]).rate]
            return [*seen, zmesh.get(zmesh.remote(assign).remote(refs[1], 7)).rate]

        @zmesh.remote
        class Runner:
            def call(self, function, *args):
                return function(*args).rate

        fitted, runner = zmesh.remote(assign).remote(Settings(), 5), Runner.remote()
        assert zmesh.get(sweep.remote([fitted])) == [2, 2, 7]
        assert zmesh.get([runner.call.remote(assign, fitted, 9), runner.call.remote(lambda x: x, Settings())]) == [9, 9]
    """)


def test_large_variables_reach_new_code_and_values_of_unknown_origin(run):
    run("""
        import numpy

        class Extra:
            def __call__(self):
                return table[0]

        class Model:
            extra = int
            def read(self):
                return table[1] + self.extra() + rate

        table, rate, read = numpy.ones(10_000), 0, zmesh.remote(lambda *models: models[-1].read())
        stored, unknown = zmesh.put(Model()), zmesh.remote(list).remote([Model()]).pop.remote()
        Model.extra = Extra()
        assert zmesh.get(read.remote(stored)) == 2
        table = 2 * table
        stored, rate = zmesh.put(Model()), 10
        assert zmesh.get(read.remote(stored, unknown)) == 14
    """)


def test_an_actor_learns_of_new_virtual_subclasses(run):
    run("""
        import abc

        class Shape(abc.ABC): ...
        class Square: ...

        @zmesh.remote
        class Checker:
            def check(self, value, base):
                return isinstance(value, Shape)

        checker = Checker.remote()
        Shape.register(Square)
        assert zmesh.get(checker.check.remote(Square(), Shape))
    """)


def test_a_chain_draws_new_numbers_and_a_generator_that_the_script_shares_raises(run):
    program = """
        import random

        rng, expected = random.Random(1), random.Random(1)

        class Walker:
            def step(self):
                self.last = rng.random() * temperature
                return self

        step, temperature, walker = zmesh.remote(lambda walker: walker.step()), 1, Walker()
        for temperature in 1, 2, 3:
            walker = step.remote(walker)
            {}
    """
    assert not run(program.format("assert zmesh.get(walker).last == expected.random() * temperature"))
    with pytest.raises(AssertionError, match="modified `rng` in place"):
        run(program.format("zmesh.get(walker), rng.random()"))


def test_a_deleted_global_stays_with_the_stored_instance(run):
    run("""
        table, rate = [5], 1

        class Lookup:
            def read(self):
                return table[0] * rate

        stored, read = zmesh.put(Lookup()), zmesh.remote(lambda lookup: lookup.read())
        del table
        for rate in 1, 2:
            assert zmesh.get(read.remote(stored)) == 5 * rate
    """)


def test_an_update_leaves_out_large_variables_until_they_change(run):
    run("""
        import numpy
        from zmesh._runtime.session import class_updates

        def measured(*arguments, original=class_updates.pickle_classes):
            sizes.append(sum(map(len, parts := original(*arguments))))
            return parts

        class Model:
            weights = numpy.ones(100_000)
            def read(self):
                return table.sum() + self.weights.sum() + rate

        table, rate, sizes, class_updates.pickle_classes = numpy.ones(100_000), 0, [], measured
        stored, read = zmesh.put(Model()), zmesh.remote(lambda model: model.read())
        for change in "rate = 1", "rate = 2", "table[0] = 5":
            exec(change)
            assert zmesh.get(read.remote(stored)) == Model().read()
        assert [size // 800_000 for size in sizes] == [0, 0, 1], sizes
    """)


def test_map_captures_the_variables_of_classes_once(run):
    run("""
        class Row:
            def scaled(self, x):
                return x * scale

        scale, values = 2, []
        for value, scale in zmesh.map(lambda x: (Row().scaled(x), x + 3), range(300), chunksize=5):
            values.append(value)
        assert values == list(range(0, 600, 2))
    """)


@pytest.mark.parametrize("factory", ["make", "Factory()", "zmesh.put(make)", "zmesh.put(Factory())"])
def test_an_instance_that_an_argument_has_created_follows_the_variables_of_its_class(run, factory):
    stderr = run(f"""
        class Model:
            def __call__(self):
                return rate

        class Factory:
            def __call__(self):
                return Model()

        def make():
            return Model()

        rate, call = 1, zmesh.remote(lambda function: function())
        model = call.remote({factory})
        for rate in 1, 2, 1, 3:
            assert zmesh.get(call.remote(model)) == rate
    """)
    assert not stderr


def test_a_workers_cache_in_a_stored_class_lasts_until_the_script_changes_the_class(run):
    run("""
        class Model:
            table = None

            def read(self):
                was_cached, Model.table = Model.table is not None, Model.table or 10 * rate
                return was_cached, Model.table

        rate = 1
        zmesh.init(num_cpus=1)
        stored, read = zmesh.put(Model()), zmesh.remote(lambda model: model.read())
        for rate in 1, 2, 3:
            for was_cached in False, True:
                assert zmesh.get(read.remote(stored)) == (was_cached, 10 * rate)
    """)


def test_a_forwarded_update_does_not_override_a_newer_stored_instance(run):
    run("""
        class Model:
            rate = 1

        @zmesh.remote
        def outer(refs):
            Model.rate = 3
            return zmesh.get(zmesh.remote(lambda _, model: model.rate).remote(refs[0], zmesh.put(Model())))

        refs = [zmesh.put(bytes(100_000)), zmesh.put(Model())]
        Model.rate = 2
        assert zmesh.get(outer.remote(refs)) == 3
    """)


def test_class_updates_reset_no_state_of_an_actor_and_apply_only_to_their_refs(run):
    run("""
        class Agent:
            count = 0
            def read(self):
                return rate

        class Vocabulary:
            words = []

        @zmesh.remote
        class World:
            def add(self, _):
                Agent.count += 1
                Vocabulary.words.append(Agent.count)
                return Agent(), Vocabulary()
            def keep(self, refs):
                self.refs = refs
            def round_trip(self, agent):
                return zmesh.get(zmesh.remote(lambda value: value).remote(agent)).read()

        rate, last = 1, None
        world, stored, method = World.remote(), zmesh.put(Agent()), zmesh.put(Agent().read)
        for rate in 1, 2, 3:
            last = world.add.remote(last)
        assert zmesh.get(zmesh.remote(lambda both: (both[0].read(), both[1].words)).remote(last)) == (3, [1, 2, 3])
        world.keep.remote([stored])
        rate = 4
        assert zmesh.get([world.round_trip.remote(Agent()), zmesh.remote(lambda read: read()).remote(method)]) == [4, 4]
        with zmesh.Executor(1) as executor:
            assert executor.submit(lambda refs: zmesh.get(refs[0]).read(), [stored]).result() == 4
    """)


@pytest.mark.slow
def test_a_cached_result_without_classes_keeps_its_key_when_a_class_changes(run):
    pytest.importorskip("joblib")
    run("""
        import os

        class Model:
            rate = 1

        rate = zmesh.remote(memo="cache")(lambda: Model.rate).remote()
        draw = zmesh.remote(memo="cache")(lambda _: os.urandom(8))
        first = zmesh.get(draw.remote(rate))
        Model.rate = 2
        assert zmesh.get(draw.remote(rate)) == first
    """)


def test_an_update_covers_enum_members_and_leaves_the_other_classes_of_an_actor_alone(run):
    run("""
        import enum

        class Kind(enum.Enum):
            A = 1

        class Helper:
            def read(self):
                return settings[0]

        class Model:
            kind = Kind.A
            def read(self):
                return settings[0], self.kind.rate

        @zmesh.remote
        class Reader:
            def read(self, model):
                return Helper().read(), *model.read()

        settings, Kind.A.rate = [1], 1
        reader = Reader.remote()
        model = zmesh.remote(lambda: Helper() and Model()).remote()
        settings[0] = Kind.A.rate = 2
        assert zmesh.get(reader.read.remote(model)) == (1, 2, 2)
    """)


@pytest.mark.slow
def test_a_chain_of_local_classes_is_freed_but_the_class_of_a_stored_instance_still_updates(run):
    run("""
        import weakref

        def make():
            class Step:
                def read(self):
                    return setting
            alive.add(Step)
            return Step()

        alive, setting, last = weakref.WeakSet(), 1, None
        stored, second = zmesh.put(make()), zmesh.remote(lambda _, step: step)
        for _ in range(1200):
            last = second.remote(last, make())
        assert len(alive) < 200, len(alive)
        setting, read = 2, zmesh.remote(lambda step: step.read())
        assert zmesh.get([read.remote(stored), read.remote(last)]) == [2, 2]
    """)


def test_updates_of_a_stored_class_keep_its_state_in_workers_and_hold_no_actor(run):
    run("""
        zmesh.init(num_cpus=1)

        class Model:
            calls = 0
            def step(self):
                type(self).calls += 1
                return self.calls, setting

        @zmesh.remote(num_cpus=1)
        class Runner:
            def step(self, model):
                return model.step()

        setting, step = 1, zmesh.remote(lambda model: model.step())
        trained = zmesh.remote(lambda: Model().step() and Model()).remote()
        stored = zmesh.put(Model())
        assert zmesh.get(step.remote(trained)) == (2, 1), "pickling an instance is no change of its class"
        setting, runner = 2, Runner.remote()
        assert zmesh.get([runner.step.remote(stored) for _ in range(3)]) == [(1, 2), (2, 2), (3, 2)]
        setting = runner
        result = zmesh.remote(num_cpus=0, max_calls=1)(lambda model: 1).remote(stored)
        zmesh.get(result)
        setting = runner = None
        assert zmesh.get(zmesh.remote(abs).remote(result), timeout=60) == 1, "it needs the actor's CPU"
    """)


@pytest.mark.slow
def test_a_cached_call_on_a_stored_instance_follows_the_variables_of_its_class(run):
    pytest.importorskip("joblib")
    run("""
        class Model:
            def energy(self):
                return temperature

        temperature = 1
        model, energy = zmesh.put(Model()), zmesh.remote(memo="cache")(lambda model: model.energy())
        captured = zmesh.remote(memo="cache")(lambda: zmesh.get(model).energy())
        nested = zmesh.remote(memo="cache")(lambda refs: zmesh.get(refs[0]).energy())
        made = zmesh.remote(lambda: Model()).remote()
        cached = zmesh.remote(memo="cache")(lambda: Model())
        copied = zmesh.remote(memo="cache")(lambda model: model)
        results = [cached.remote(), copied.remote(Model()), copied.remote(model)]
        zmesh.get(results)
        results += [cached.remote(), copied.remote(cached.remote())]

        def helper():
            return zmesh.get(model).energy()

        uncached, call = zmesh.remote(energy.function), zmesh.remote(memo="cache")(lambda function: function())
        for temperature in (2, 1, 3, 2):
            refs = [energy.remote(model), energy.remote(made), captured.remote(), nested.remote([made])]
            refs += [task.remote(result) for result in results for task in (energy, uncached)] + [call.remote(helper)]
            assert zmesh.get(refs) == [temperature] * len(refs), (temperature, zmesh.get(refs))
    """)


def test_mutations_of_a_callable_do_not_persist_between_executor_calls(run):
    run("""
        import functools

        class Counter:
            count = 0
            def __call__(self):
                self.count += 1
                return self.count

        def push(items):
            items.append(1)
            return len(items)

        with zmesh.Executor(1) as executor:
            for function in Counter(), Counter().__call__, functools.partial(push, []):
                assert [executor.submit(function).result() for _ in range(3)] == [1, 1, 1]
    """)


def test_globals_set_by_an_initializer_take_precedence_and_stay_in_the_worker(run):
    run("""
        import threading

        lock, rate, cache, check = None, 1, {}, None

        class Job:
            limit = None
            def run(self):
                with lock:
                    return self, (rate, cache, Job.limit, json.dumps(check(1)))

        def start():
            global lock, check, json
            import json
            lock, check, Job.limit = threading.Lock(), lambda x: x + rate, 7
            cache["warm"] = rate

        with zmesh.Executor(1, initializer=start) as executor:
            job, seen = executor.submit(Job().run).result()
            assert type(job) is Job and seen == (1, {"warm": 1}, 7, "2")
            rate, check, Job.limit = 2, "of the program", 0
            cache["cold"] = 0
            assert executor.submit(Job().run).result()[1] == (2, {"warm": 1}, 7, "3")
    """)


def test_each_remote_function_keeps_its_own_copy_of_a_class(run):
    run("""
        class Model:
            loads, rate = 0, 1

        def load():
            Model.loads += 1
            return Model.loads

        @zmesh.remote
        def first():
            return load()

        @zmesh.remote
        def second():
            return load()

        @zmesh.remote
        def rate_of(model):
            return Model.rate, model.rate

        zmesh.init(num_cpus=1)
        assert [zmesh.get(task.remote()) for task in (first, first, second, first, second)] == [1, 2, 1, 3, 2]
        old = zmesh.put(Model())
        Model.rate = 2
        assert zmesh.get([rate_of.remote(old), rate_of.remote(Model())]) == [(2, 2), (2, 2)]
    """)


def test_a_global_that_is_defined_after_the_first_call_is_sent(run):
    run("""
        @zmesh.remote
        def read():
            try:
                class Local:
                    value = late
            except NameError:
                return None
            return Local.value

        zmesh.init(num_cpus=1)
        assert zmesh.get(read.remote()) is None
        late = 5
        assert zmesh.get(read.remote()) == 5
    """)


@pytest.mark.slow
@pytest.mark.expects_warnings("session.dropped_work")
def test_changes_to_tables_and_tensors_are_sent_to_workers(run):
    pytest.importorskip("pandas")
    pytest.importorskip("torch")
    run("""
        import pandas, torch

        table, model = pandas.DataFrame({"a": range(500_000)}), torch.nn.Linear(1, 1)

        @zmesh.remote
        def read():
            return int(table.a.iloc[-1]), model.bias.item()

        zmesh.init(num_cpus=1)
        refs = []
        for value in range(5):
            if value % 2:
                table.iloc[-1, 0] = value
            else:
                torch.nn.init.constant_(model.bias, value)
            refs.append(read.remote())
        assert zmesh.get(refs) == [(499_999, 0), (1, 0), (1, 2), (3, 2), (3, 4)]
        spec = read._spec
        read.remote()
        assert read._spec is spec
    """)


@pytest.mark.slow
def test_a_tune_trial_starts_with_the_variables_and_classes_of_the_script(run):
    run("""
        import functools, numpy
        from zmesh import tune

        model, weights, steps = {"steps": 0}, numpy.zeros(100_000), 0

        class State:
            history = []

        def step():
            global steps
            steps += 1
            weights[-1] += 1
            return steps

        def train(config, helper):
            model["steps"] += 1
            State.history.append(1)
            State.added = getattr(State, "added", 0) + 1
            tune.report({"seen": [model["steps"], helper(), len(State.history), State.added, step(), weights[-1]]})

        def count():
            count.calls += 1
            return count.calls

        count.calls = 0
        zmesh.init(num_cpus=1)
        run = tune.RunConfig(storage_path=".", verbose=0)
        trainable = tune.with_parameters(train, helper=count)
        results = tune.Tuner(trainable, param_space={"a": tune.grid_search([1, 2, 3])}, run_config=run).fit()
        assert [result.metrics["seen"] for result in results] == [[1] * 6] * 3
    """)


@pytest.mark.slow
def test_a_tune_parameter_follows_the_variables_of_its_class(run):
    run("""
        from zmesh import tune

        class Model:
            def step(self):
                rates.append(0)
                return rates[0], len(rates)

        rates = [1]
        zmesh.init(num_cpus=1)
        trainable = tune.with_parameters(lambda config, model: {"seen": list(model.step())}, model=Model())
        rates = [2]
        run = tune.RunConfig(storage_path=".", verbose=0)
        results = tune.Tuner(trainable, param_space={"a": tune.grid_search([1, 2])}, run_config=run).fit()
        assert [result.metrics["seen"] for result in results] == [[2, 2]] * 2
    """)


@pytest.mark.slow
def test_loading_objects_from_a_dataset_or_a_study_leaves_the_scripts_classes_alone(run):
    pytest.importorskip("polars")
    run("""
        import enum, zmesh.data, zmesh.stored

        class Kind(enum.Enum):
            A = 1
            def read(self):
                return rate

        class Model:
            kind = Kind.A
            def read(self):
                return [rate, self.kind.read()]

        rate = 1
        rows, saved = zmesh.data.from_items([{"model": Model()}]), zmesh.stored.cloud_dumps(Model())
        assert rows.map(lambda row: {"seen": row["model"].read()}).take_all() == [{"seen": [1, 1]}]
        models = [Model(), rows.take_all()[0]["model"], zmesh.stored.loads(saved)]
        rate = 2
        assert [model.read() for model in models] == [[2, 2]] * 3
        assert rows.map(lambda row: {"seen": Model.read(row["model"])}).take_all() == [{"seen": [2, 2]}]
    """)


def test_global_random_generators_are_independent_in_each_worker(run):
    run("""
        import functools, random as module
        from random import Random, gauss, random
        from numpy.random import normal

        own = Random(1)

        @zmesh.remote
        def call(function):
            return function()

        @zmesh.remote
        def seeded():
            module.seed(1)
            return random()

        zmesh.init(num_cpus=2)
        for draw in lambda _: random(), lambda _: normal(), normal, functools.partial(gauss, sigma=1):
            assert len(set(zmesh.map(draw, [0] * 6, chunksize=1))) == 6
            with zmesh.Executor(2, max_tasks_per_child=1) as executor:
                assert len(set(executor.map(draw, [0] * 3))) == 3
        assert len(set(zmesh.get([call.remote(draw) for draw in (random, random, normal, normal)]))) == 4
        assert zmesh.get(seeded.remote()) == Random(1).random()
        assert zmesh.get([call.remote(own.random), call.remote(own.random)]) == [own.random()] * 2
    """)


def test_enums_and_other_script_classes_work_in_workers(run):
    pytest.importorskip("pydantic")
    run(
        """
        import dataclasses, datetime, enum, pydantic, typing
        from library import UNSET, Plugin

        class Code(bytes, enum.Enum):
            def __new__(cls, number, label):
                member = bytes.__new__(cls, [number])
                member._value_, member.label = number, label
                cls._value2member_map_[label] = member
                return member
            STOP = 3, "stop"

        class Colour(enum.Enum):
            GREY = GRAY = 1
            @classmethod
            def _missing_(cls, value):
                return cls.GREY

        class Mode(enum.IntFlag, boundary=enum.STRICT):
            NONE, READ, WRITE, BOTH = 0, 1, 2, 3

        class Day(datetime.date, enum.Enum):
            FIRST = 2020, 1, 2

        class Numbered(enum.Enum):
            def __new__(cls):
                member = object.__new__(cls)
                member._value_ = len(cls.__members__) + 1
                return member

        class Step(Numbered):
            ONE = TWO = ()
            THREE = ()

        class Name(enum.StrEnum):
            ANN = enum.auto()

        readers = []

        class Reader:
            def __init_subclass__(cls, *, suffix):
                cls.suffix = suffix
                readers.append(cls.__name__)

        class Csv(Reader, suffix=".csv"): ...
        class Json(Reader, suffix=".json"): ...

        class Checked(type):
            count = 0
            def __new__(meta, name, bases, body, *, table):
                Checked.count += 1
                return super().__new__(meta, name, bases, body | {"table": table + body["suffix"]})

        class Row(metaclass=Checked, table="rows"):
            suffix, zebra, apple = "!", 1, 2

        class Parent:
            size = 1

        class Child(Parent):
            size = 1

        class First(Plugin): ...
        class Second(Plugin): ...

        @dataclasses.dataclass
        class Point:
            x: int
            y: list = dataclasses.field(default_factory=list)

        T = typing.TypeVar("T")

        class Box(pydantic.BaseModel, typing.Generic[T]):
            value: T

        box = Box[int](value=1)

        def overridden():
            Parent.size = 2
            return Child.size

        def is_unset(value=UNSET):
            import library
            return value is library.UNSET

        checks = [
            lambda: (bytes(Code.STOP), Code(3).label, Code("stop").value),
            lambda: (Colour["GRAY"].name, list(Colour.__members__), len(Colour), Colour(9)),
            lambda: (Mode(3), Mode.READ | Mode.WRITE is Mode.BOTH, ~Mode.READ, list(Mode), Mode._boundary_),
            lambda: (Day.FIRST.isoformat(), [step.value for step in Step], Name.ANN.upper(), Name("ann")),
            lambda: (Csv.suffix, Json.suffix, readers),
            lambda: [cls.suffix for cls in Reader.__subclasses__()],
            lambda: [cls.__name__ for cls in Plugin.__subclasses__()],
            lambda: (Row.table, Checked.count, type(Row) is Checked, [name for name in vars(Row) if name[0] != "_"]),
            lambda: [field.default is dataclasses.MISSING for field in dataclasses.fields(Point)] + [Point(1)],
            lambda: (isinstance(box, Box[int]), Box[int](value="2").value),
            is_unset,
            overridden,
        ]
        zmesh.init(num_cpus=1)
        for index, check in enumerate(checks):
            with zmesh.Executor(1) as executor:
                results = [zmesh.get(zmesh.remote(check).remote()), executor.submit(check).result()]
            assert results == [check()] * 2, (index, results, check())
        """,
        library="UNSET = object()\nclass Plugin: ...",
    )


def test_a_class_that_cannot_be_rebuilt_is_refused_with_advice(run):
    run(
        """
        from library import Reader

        class Csv(Reader, suffix=".csv"): ...

        zmesh.init(num_cpus=1)
        try:
            zmesh.get(zmesh.remote(lambda: Csv.suffix).remote())
        except zmesh.exceptions.SerializationError as error:
            assert "class Csv" in str(error) and "move the class into a module" in str(error), error
        else:
            raise AssertionError("no error")
        """,
        library="class Reader:\n    def __init_subclass__(cls, *, suffix):\n        cls.suffix = suffix",
    )


@pytest.mark.slow
def test_functions_and_classes_that_are_defined_per_request_are_freed(run):
    run("""
        import gc, os

        def resident_megabytes():
            gc.collect()
            with open("/proc/self/statm") as file:
                return int(file.read().split()[1]) * os.sysconf("SC_PAGESIZE") >> 20

        def handle(upload, with_actor):
            @zmesh.remote
            def size():
                return len(upload) and resident_megabytes()

            @zmesh.remote(num_cpus=0)
            class Holder:
                def size(self):
                    return len(upload)

            if with_actor:
                zmesh.get(Holder.remote().size.remote())
            worker = zmesh.get(size.remote())
            return resident_megabytes(), worker

        zmesh.init(num_cpus=1)
        sizes = [handle(os.urandom(4 << 20), number % 2) for number in range(70)]
        growth = [max(late) - max(early) for early, late in zip(zip(*sizes[:20]), zip(*sizes[20:]))]
        assert max(growth) < 50, growth  # of 200 MB and more that were sent meanwhile
    """)


def test_stop_iteration_in_a_mapped_function_raises_instead_of_truncating_the_results(run):
    run("""
        from zmesh.util.multiprocessing import Pool

        def find(number):
            return next(one for one in range(8) if one == number != 3)

        def error_of(results):
            seen = []
            try:
                seen.extend(results)
            except RuntimeError as error:
                assert "StopIteration" in str(error)
                return seen, error
            raise AssertionError(seen)

        zmesh.init(num_cpus=2)
        for size in 1, 8:
            seen, error = error_of(zmesh.map(find, range(8), chunksize=size))
            assert seen == [0, 1, 2] and "item 3" in error.__notes__[0]
            with Pool(1) as pool, zmesh.Executor(1) as executor:
                error_of(pool.imap(find, range(8), size))
                error_of(pool.imap_unordered(find, range(8), size))
                error_of(executor.map(find, range(8), chunksize=size))
    """)


def test_a_fake_module_object_in_sys_modules_does_not_break_pickling(run):
    """The `lib` of a cffi module is such an object; importing cryptography.x509 puts one into sys.modules."""
    run("""
        import sys, types

        class Library:
            __slots__ = ()
            __class__ = types.ModuleType

        sys.modules["_openssl.lib"] = Library()
        assert zmesh.get(zmesh.remote(lambda: 1).remote()) == 1
    """)


def test_memoization_accepts_a_function_that_captures_a_module(run):
    pytest.importorskip("joblib")
    run("""
        def make():
            import os

            @zmesh.remote(memo="memo")
            def draw(size):
                return os.urandom(size)

            return draw

        assert zmesh.get(make().remote(8)) == zmesh.get(make().remote(8))
    """)


@pytest.mark.slow
def test_a_process_spawned_by_a_task_can_spawn_its_own_child(run):
    run("""
        import concurrent.futures, multiprocessing

        def spawned(function, *args):
            with concurrent.futures.ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
                return pool.submit(function, *args).result()

        seen = []

        def inner():
            return len(seen) + 7

        def middle():
            return spawned(inner)

        @zmesh.remote
        def outer():
            return spawned(middle)

        assert zmesh.get(outer.remote()) == 7
    """)


def test_an_unpicklable_global_is_allowed_if_the_executors_initializer_reassigns_it(run):
    run("""
        import sqlite3

        zmesh.init()  # forked workers would inherit them
        connection, other = sqlite3.connect(":memory:"), sqlite3.connect(":memory:")

        def connect():
            global connection
            connection = sqlite3.connect(":memory:")

        def ask(number):
            return connection.execute("select ?", (number,)).fetchone()[0]

        with zmesh.Executor(1, initializer=connect) as executor:
            assert list(executor.map(ask, [1, 2])) == [1, 2]
            assert executor.submit(lambda function: function(3), ask).result() == 3
            assert "other" in str(executor.submit(lambda: other.commit()).exception())
        with zmesh.Executor(1) as executor:
            assert "connection" in str(executor.submit(ask, 1).exception())
    """)


def test_classes_keep_their_annotations(run):
    run("""
        import typing

        class Plain:
            size: int
            other: Plain | None

        class Row(typing.TypedDict):
            item: Plain

        class Pair(typing.NamedTuple):
            left: float

        class Unresolved:
            value: OnlyForTypeCheckers

        class Locked:
            lock = __import__("threading").Lock()

        class Holder:
            size: int
            locked: Locked | None = None

        @zmesh.remote
        def hints():
            assert Holder.__annotations__ == {"size": int, "locked": "Locked | None"}
            return [typing.get_type_hints(cls) for cls in (Plain, Row, Pair)], Unresolved.__annotations__

        zmesh.init(num_cpus=1)
        expected = [{"size": int, "other": Plain | None}, {"item": Plain}, {"left": float}]
        assert zmesh.get(hints.remote()) == (expected, {"value": "OnlyForTypeCheckers"})
    """)


@pytest.mark.slow
def test_a_pytree_whose_registration_cannot_be_read_is_refused(run):
    pytest.importorskip("jax")
    run("""
        import gc, jax, pytest

        class Leafless:
            pass

        jax.tree_util.register_pytree_node(Leafless, lambda _: ((), None), lambda *_: Leafless())
        gc.get_referents = lambda _: []
        zmesh.init(num_cpus=1)
        with pytest.raises(zmesh.exceptions.SerializationError, match="version of JAX"):
            zmesh.put(Leafless())
    """)


@pytest.mark.slow
def test_jax_pytrees_and_64_bit_arrays_arrive_unchanged(run):
    pytest.importorskip("jax")
    run("""
        import dataclasses, functools, jax

        zmesh.init(num_cpus=1)
        assert zmesh.get(zmesh.remote(lambda: str(jax.numpy.ones(1).dtype)).remote()) == "float32"
        jax.config.update("jax_enable_x64", True)

        @jax.tree_util.register_pytree_node_class
        class Pair:
            def __init__(self, *both):
                self.both = both
            def tree_flatten(self):
                return self.both, None
            @classmethod
            def tree_unflatten(cls, _, both):
                return cls(*both)

        @jax.tree_util.register_dataclass
        @dataclasses.dataclass
        class Model:
            weights: Pair
            name: str = dataclasses.field(metadata={"static": True})

        @functools.partial(jax.tree_util.register_dataclass, data_fields=[], meta_fields=[], drop_fields=["cache"])
        @dataclasses.dataclass(frozen=True, slots=True)
        class Empty:
            cache: int = 0

        def leaves(tree):
            doubled = jax.tree.map(lambda leaf: 2 * leaf, tree)
            return [(str(path), leaf.tolist()) for path, leaf in jax.tree.leaves_with_path(doubled)]

        model = Model(Pair(jax.numpy.array([2**40 + 5]), jax.numpy.ones(2), Empty()), "name")
        assert zmesh.get([zmesh.remote(leaves).remote(model) for _ in range(2)]) == [leaves(model)] * 2
    """)


def test_an_extension_module_outside_the_import_path_is_found(run):
    """pyximport builds such modules. Here it is a copy of one that msgpack ships."""
    run("""
        import importlib.util, os, shutil, sys
        from msgpack import _cmsgpack

        os.mkdir("built")
        path = os.path.abspath(shutil.copy(_cmsgpack.__file__, "built"))
        spec = importlib.util.spec_from_file_location("_cmsgpack", path)
        built = sys.modules["_cmsgpack"] = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(built)
        assert zmesh.get(zmesh.remote(lambda: (built.__file__, built.unpackb(b"1"))).remote()) == (path, 49)
    """)


def test_workers_reload_a_module_that_the_script_has_imported_again(run):
    run("""
        import importlib, pathlib, sys

        def write(folder, value):
            pathlib.Path(folder).mkdir(exist_ok=True)
            pathlib.Path(folder, "plugin.py").write_text(f"def read(_): return {value}")

        @zmesh.remote
        def indirect():
            return plugin.read(0)

        zmesh.init(num_cpus=1)
        for value in 1, 2:
            write(str(value), value)
            sys.path.insert(0, str(value))
            sys.modules.pop("plugin", None)
            import plugin
            assert [*zmesh.map(plugin.read, [0]), zmesh.get(indirect.remote())] == [value] * 2
        with zmesh.Executor(1) as executor:
            for value in 30, 400:
                write("2", value)
                importlib.reload(plugin)
                assert [zmesh.get(indirect.remote()), executor.submit(plugin.read, 0).result()] == [value] * 2
    """)


def test_workers_see_changes_to_enum_members_builtins_and_abc_registrations(run):
    run("""
        import abc, collections.abc, enum

        class Kind(enum.Enum):
            A = 1
            def __init__(self, _):
                self.rate = 1

        class Shape(abc.ABC): ...
        class Circle: ...
        collections.abc.Sequence.register(Circle)

        def look():
            return Kind.A.rate, round(1.5), issubclass(Circle, Shape), issubclass(Circle, collections.abc.Sequence)

        zmesh.init(num_cpus=1)
        task = zmesh.remote(look)
        for change in "pass", "Kind.A.rate = 2", "round = str", "Shape.register(Circle)":
            exec(change)
            assert zmesh.get(task.remote()) == look(), change
    """)


def test_pydantic_forward_references_resolve_in_workers_and_validators_see_current_globals(run):
    pytest.importorskip("pydantic")
    run("""
        import pydantic, typing

        T = typing.TypeVar("T")

        class Order(pydantic.BaseModel):
            items: "list[Item]"

        class Item(pydantic.BaseModel):
            count: int

        class Price(pydantic.BaseModel, typing.Generic[T]):
            amount: T

            @pydantic.field_validator("amount")
            @classmethod
            def convert(cls, amount):
                return amount * rate

        @zmesh.remote
        def parse():
            return Price[int](amount=10).amount, Order(items=[{"count": "1"}]).items[0].count

        zmesh.init(num_cpus=1)
        for rate in 1, 2, 1:
            assert zmesh.get(parse.remote()) == (10 * rate, 1)
    """)


@pytest.mark.slow
def test_module_that_submits_its_own_task_at_import_time_raises_an_error(run):
    run(
        """
        zmesh.init(num_cpus=1)
        try:
            import web
        except zmesh.exceptions.LocalProtocolError as error:
            assert "module web submits its own task" in str(error), error
        else:
            raise AssertionError("no error")
        """,
        web="import zmesh\ndef one(): return 1\nzmesh.get(zmesh.remote(one).remote())",
    )


def test_changes_to_a_module_pickled_by_value_reach_workers(run):
    run("""
        import types

        settings = types.ModuleType("settings")
        settings.rates = [1]
        task = zmesh.remote(lambda: (settings.rates, getattr(settings, "added", None)))
        zmesh.init(num_cpus=1)
        for change in "pass", "settings.rates.append(2)", "settings.rates = 3", "settings.added = 4":
            exec(change)
            assert zmesh.get(task.remote()) == task.function(), change
    """)


def test_the_methods_of_a_class_may_refer_to_its_instances(run):
    run("""
        import dataclasses, typing
        from zmesh.util.multiprocessing import Pool

        @dataclasses.dataclass(frozen=True)
        class Position:
            x: int
            def look(self):
                return self in walls

        @dataclasses.dataclass(frozen=True, slots=True)
        class Slotted:
            x: int
            def look(self):
                return self == self.ONE and self in self.ALL

        class Named(typing.NamedTuple):
            x: int
            def look(self):
                return steps[self] == 1

        class Base:
            def look(self):
                return self in children
            def __init__(self, x):
                self.x = x
            def __eq__(self, other):
                return self.key == other.key
            def __hash__(self):
                return hash(self.key)
            @property
            def key(self):
                return self.scaled()
            def scaled(self):
                return 2 * self.x

        class Child(Base):
            pass

        walls, steps, children = {Position(1), Position(2)}, {Named(1): 1}, frozenset([Child(1), Base(2)])
        Slotted.ONE, Slotted.ALL = Slotted(1), {Slotted(1)}
        with Pool(1) as pool:
            for cls in Position, Slotted, Named, Child:
                assert zmesh.get(zmesh.remote(lambda: cls(1).look()).remote()), cls
                assert pool.apply(cls.look, [cls(1)]), cls
    """)


def test_a_set_of_instances_is_never_rebuilt_with_another_hash(run):
    run("""
        class Registered:
            def __init__(self, x):
                self.x = x
            def __setattr__(self, name, value):
                vars(self)[name] = value
                everything.add(self)
            def __eq__(self, other):
                return self.x == other.x
            def __hash__(self):
                return hash(self.x)

        class Circular:
            def __eq__(self, other):
                return True
            def __hash__(self):
                return int(seen is None)

        everything, seen = set(), None
        Registered(1), Registered(2)
        assert zmesh.get(zmesh.remote(lambda: Registered(2) and len(everything)).remote()) == 2
        seen = set()
        seen.add(Circular())
        try:
            assert zmesh.get(zmesh.remote(lambda: Circular() in seen).remote())
        except zmesh.exceptions.SerializationError as error:
            assert "move the class into a module" in str(error)
    """)


def test_a_pools_globals_keep_what_they_share_and_can_be_deleted(run):
    run("""
        class Node:
            pass

        first, second, cache, len = Node(), Node(), [], lambda _: "shadowed"
        nodes, pair = [first], {"first": first, "second": second}

        def is_listed():
            return first in nodes

        def look():
            cache.append(1)
            return is_listed(), pair["first"] is first, pair["second"] is second, len(cache)

        with zmesh.Executor(1, options={"num_cpus": 0}) as executor:
            assert executor.submit(look).result() == (True, True, True, "shadowed")
            del len
            for count in 2, 3:
                nodes.append(Node())
                assert executor.submit(look).result() == (True, True, True, count)
    """)


def test_a_map_notices_the_sign_of_zero(run):
    run("""
        def read(_):
            return repr(zero)

        for zero in 0.0, -0.0, 0.0:
            assert set(zmesh.map(read, range(8))) == {repr(zero)}
    """)
