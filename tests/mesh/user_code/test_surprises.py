"""State of the program that workers do not share is forwarded, or causes a warning."""

import pytest

INIT = 'zmesh.init("local", num_cpus=1)\n'


@pytest.mark.expects_warnings("program.random_generator")
def test_captured_random_generator_causes_one_warning(run):
    errors = run(f"""
import random, numpy
rng, mapped, reseeded, shared = numpy.random.default_rng(), random.Random(1), random.Random(), random._inst
def draw(): return rng.random()
def reseed(): return reseeded.seed(1) or reseeded.random()
{INIT}
once, unused, pooled = random.Random(), random.Random(), random.Random()
zmesh.get(zmesh.remote(lambda: once.random()).remote())
for function in 2 * [draw, reseed, lambda: shared.random(), lambda noise=0: noise and unused.random()]:
    zmesh.get(zmesh.remote(max_calls=1)(function).remote())
assert list(zmesh.map(lambda _: mapped.random(), [1])) == list(zmesh.map(lambda x: x * mapped.random(), [1]))
assert len(set(zmesh.Executor(1, max_tasks_per_child=1).map(lambda _: pooled.random(), range(3)))) == 1
""")
    assert [line.split("`")[1] for line in errors.splitlines()] == ["rng", "mapped", "pooled"]


@pytest.mark.expects_warnings("program.random_generator")
def test_shared_generators_in_closures_and_objects_cause_warnings(run):
    errors = run(f"""
import random, numpy
class Model:
    def __init__(self): self.noise, self.other = numpy.random.default_rng(), random.Random(0)
    def step(self): return self.draw()
    def draw(self): return self.noise.random()
    def fit(self): return self.other.random()
class Seeded(Model):
    def step(self): return self.other.seed(1) or self.other.random()
def make(own): return lambda: own.random()
def main(enclosed):
    for function in (make(random.Random()), lambda own=random.Random(): own.random(), lambda: enclosed.random(),
                     lambda: model.step(), lambda: seeded.step(), lambda: draw(), lambda: shared()):
        zmesh.get([zmesh.remote(max_calls=1)(function).remote() for _ in range(2)])
model, seeded, draw, shared = Model(), Seeded(), numpy.random.default_rng().random, random.random
{INIT}
main(random.Random())
""")
    assert [line.split("`")[1] for line in errors.splitlines()] == ["enclosed", "model.noise", "draw"]


def test_generator_that_an_initializer_or_a_helper_renews_is_silent(run):
    assert not run(f"""
import random
rng = random.Random(0)
def reseed(): rng.seed()
def replace():
    global rng
    rng = random.Random()
def draw(): return rng.random()
{INIT}
for renew in reseed, replace:
    assert zmesh.Executor(1, initializer=renew).submit(draw).result() != random.Random(0).random()
    zmesh.get(zmesh.remote(lambda: renew() or draw()).remote())
""")


def test_tasks_follow_the_import_path_the_directory_and_reloads(run):
    script = f"""
from os import chdir
from importlib import reload
import os, sys, model, scale
{INIT}
def read(): return __import__("os").getcwd(), __import__("sys").path[0]
task, score, executor = zmesh.remote(read), zmesh.remote(model.score), zmesh.Executor(1)
zmesh.get(task.remote())
os.mkdir(added := os.path.abspath("added"))
sys.path.insert(0, added)
assert zmesh.get(task.remote())[1] == added
assert zmesh.get(score.remote()) == executor.submit(model.score).result() == 1
open("scale.py", "w").write("FACTOR = 22")
reload(scale)
assert zmesh.get(score.remote()) == executor.submit(model.score).result() == 22
zmesh.get(task.remote())
os.mkdir("below")
chdir("below")
assert zmesh.get(task.remote())[0] == os.getcwd()
zmesh.shutdown()
assert chdir is os.chdir and not hasattr(chdir, "__wrapped__")
"""
    assert not run(script, model="import scale\ndef score(): return scale.FACTOR", scale="FACTOR = 1")


CLASSES = """
import zmesh
class Base:
    def size(self): return 1
    @classmethod
    def kind(cls): return 10
@zmesh.remote
class Child(Base):
    def size(self): return super(Child, self).size() + super().size() + self.nested + self.kind()
    @property
    def nested(self): return sum(super(Child, self).size() for _ in "ab")
    @classmethod
    def kind(cls): return super(Child, cls).kind()
"""


def test_actor_may_call_super_with_the_name_of_its_class(run):
    check = "assert zmesh.get([cls.remote().size.remote() for cls in (Child, classes.Child)]) == [14, 14]"
    run(f"{CLASSES}\nimport classes\n{INIT}{check}", classes=CLASSES)


@pytest.mark.slow
def test_errors_say_where_to_change_something(run):
    run(f"""
import functools, multiprocessing, traceback
def text_of(call):
    try: call()
    except Exception as error: return "".join(traceback.format_exception(error))
queue = multiprocessing.get_context("fork").Manager().Queue()
{INIT}
assert "Executor and Pool do" in text_of(lambda: zmesh.get(zmesh.remote(lambda queue: queue.put(1)).remote(queue)))
deep = zmesh.remote(lambda: functools.reduce(lambda inner, _: [inner], range(100_000), []))
assert "use a flatter structure" in text_of(lambda: zmesh.get(deep.remote()))
assert "num_returns" in text_of(lambda: deep.options(num_returns=10**9))
""")


C_CHDIR = f"""
import ctypes, os
{INIT}
task = zmesh.remote(lambda: __import__("os").getcwd())
def move():
    os.mkdir("below")
    assert ctypes.CDLL(None).chdir(b"below") == 0
"""


def test_tasks_follow_a_change_of_directory_that_c_code_makes(run):
    assert not run(f"""{C_CHDIR}
refs, expected = [], []
for _ in range(5):
    refs.append(task.remote())
    expected.append(os.getcwd())
    move()
assert zmesh.get(refs) == expected
""")


def test_tasks_follow_the_program_into_a_directory_that_it_has_replaced(run):
    assert not run(f"""
import os
{INIT}
names = zmesh.remote(lambda: os.listdir())
os.mkdir("below")
os.chdir("below")
path = os.getcwd()
assert zmesh.get(names.remote()) == []
os.rmdir(path)
os.makedirs(f"{{path}}/new")
os.chdir(path)
assert zmesh.get(names.remote()) == ["new"]
""")


def test_change_of_directory_by_c_code_raises_only_if_tasks_of_a_burst_may_have_missed_it(run):
    assert not run(f"""{C_CHDIR}
import pytest
from zmesh._runtime.program import working_directory
working_directory.INTERVAL_S = 1000
refs = [task.remote() for _ in range(3)]
move()
with pytest.raises(zmesh.exceptions.LocalProtocolError, match="without os.chdir"):
    zmesh.get(refs)
zmesh.get(refs)
for _ in range(2):
    assert zmesh.get(task.remote()) == os.getcwd()
    move()
""")


def test_a_large_variable_that_changes_between_rounds_is_current_and_within_one_it_raises(run):
    run(f"""
import numpy, pytest
from zmesh._runtime.values import snapshots
snapshots.CHEAP_S = snapshots.BUDGET_MAX_S = snapshots.BUDGET_SHARE = 0
{INIT}
def with_tasks(function):
    task = zmesh.remote(function)
    return lambda: task.remote().future()
for make in with_tasks, lambda function: lambda pool=zmesh.Executor(1): pool.submit(function):
    grid = numpy.zeros(3)
    submit = make(lambda: grid[0])
    assert [future.result() for future in [submit() for _ in range(20)]] == [0] * 20
    grid += 1
    assert [future.result() for future in [submit() for _ in range(20)]] == [1] * 20

    grid = numpy.zeros(3)
    submit = make(lambda: __import__("time").sleep(0.2) or grid[0])
    futures = [submit() for _ in range(3)]
    grid += 1
    futures += [submit() for _ in range(3)]
    for future in futures[3:]:
        with pytest.raises(zmesh.exceptions.SerializationError, match="`grid` was changed in place"):
            future.result()
    assert submit().result() == 1

grid = numpy.zeros(3)
@zmesh.remote(num_cpus=0)
class Reader:
    def read(self):
        return grid[0]
readers = [Reader.remote() for _ in range(3)]
grid += 1
readers.append(Reader.remote())
assert zmesh.get([reader.read.remote() for reader in readers]) == [0, 0, 0, 1]
""")
