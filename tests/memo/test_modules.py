"""Cached results of programs with several modules: each is that of a worker without a cache, or of the program."""

import random
import subprocess
import sys

import pytest

from zmesh._memo.calls import digests_of

FILES = {
    "late.py": "from tools import deep\nRATE = {late}\nclass Unused:\n    pass\n",
    "tools/__init__.py": "",
    "tools/deep.py": "from . import deeper\n",
    "tools/deeper.py": "RATE = {deeper}\n",
    "config.py": """
import threading
RATE = {rate}
class Client:
    def __init__(self):
        self.settings, self.itself = dict(rate={client}, lock=threading.Lock()), self
client = Client()
def scale():
    return RATE
""",
    "main.py": """
import sys, config, zmesh
config.RATE = int(sys.argv[1]) or config.RATE

def in_body():
    import late
    return late.RATE, late.deep.deeper.RATE
def with_lock():
    return config.client.settings["rate"]
def variable():
    return config.RATE
def apply(function):
    return function()
def collect(*values):
    return values

def results(memo):
    def call(function, *arguments):
        return zmesh.remote(memo=memo)(function).remote(*arguments)
    refs = [call(in_body), call(with_lock), call(variable), call(apply, config.scale)]
    refs += [call(collect, *refs), call(collect, call(collect, refs[2]))]
    if memo:
        with open("submitted", "w") as file:
            file.write(str(sum(ref.source is not None for ref in refs)))
    return zmesh.get(refs)

zmesh.init("local", num_cpus=1)
cached, plain = results("cache"), results(None)
serial = [in_body(), with_lock(), variable(), apply(config.scale)]
assert all(value in pair for value, *pair in zip(cached, plain, serial)), (cached, plain, serial)
assert cached[4:] == [tuple(cached[:4]), ((cached[2],),)], cached
""",
}


def run(folder, values, assigned=0, comment=""):
    for name, text in FILES.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(comment + text.format(**values))
    subprocess.run([sys.executable, "-B", "main.py", str(assigned)], cwd=folder, check=True)
    return {path for path in (folder / "cache").rglob("*") if path.is_file()}


def test_edits_and_assignments_never_bring_back_a_wrong_result(tmp_path):
    values = {"late": 1, "deeper": 1, "rate": 1, "client": 1}
    run(tmp_path, values, assigned=5)
    stored = run(tmp_path, dict.fromkeys(values, 5))
    assert (tmp_path / "submitted").read_text() == "6", "all calls are new"
    assert run(tmp_path, dict.fromkeys(values, 5), comment="# a comment\n") == stored
    assert (tmp_path / "submitted").read_text() == "0", "the workers have stored under the program's keys"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_generated_edits(tmp_path, seed):
    choose = random.Random(seed).choice
    values = {"late": 1, "deeper": 1, "rate": 1, "client": 1}
    for _ in range(10):
        values[choose(list(values))] = choose([1, 2])
        run(tmp_path, values, assigned=choose([0, 0, 1, 2]))


def test_a_module_that_a_function_imports_is_not_imported_for_its_key(tmp_path, monkeypatch):
    def load():
        import needs_a_gpu  # noqa: F401

    monkeypatch.syspath_prepend(tmp_path)
    digests = []
    for source in ("raise SystemExit(1)", "raise SystemExit(22)", "not valid Python"):
        (tmp_path / "needs_a_gpu.py").write_text(source)
        digests.append(digests_of({"load": load})["load"])
    assert len(set(digests)) == 3


@pytest.mark.parametrize(
    "expression",
    [
        "importlib.import_module('plugins.rate')",
        "import_module('plugins.rate')",
        "import_module('.rate', package='plugins')",
        "__import__('plugins.rate').rate",
    ],
)
def test_a_module_that_is_imported_by_a_literal_name_is_in_the_key(tmp_path, expression):
    program = "import importlib, zmesh; from importlib import import_module; zmesh.init(local=True)\n"
    program += f"print(zmesh.get(zmesh.remote(memo='memo')(lambda: {expression}.RATE).remote()))"
    (tmp_path / "plugins").mkdir()
    for value in "1", "333":
        (tmp_path / "plugins" / "rate.py").write_text(f"RATE = {value}")
        assert subprocess.check_output([sys.executable, "-B", "-c", program], cwd=tmp_path, text=True).strip() == value


SCRIPT_CLASSES = """
import dataclasses, enum, functools, typing, helper, pydantic, zmesh

class Kind(enum.Enum):
    FIRST = 1
class Pair(typing.NamedTuple):
    left: int = 0
@dataclasses.dataclass
class Settings:
    rate: float = 0.5
    def scaled(self):
        return self.rate * helper.RATE
class Annotated:
    size: int
    thing: helper.Thing | None = None
class Model(pydantic.BaseModel):
    rate: float = pydantic.Field(0.5, gt=0)
    inner: "list[Model] | Kind" = pydantic.Field(default_factory=lambda: [])
    @pydantic.field_validator("rate")
    @classmethod
    def scaled(cls, rate):
        return rate * helper.RATE
def scale(value):
    return helper.RATE

zmesh.init("local", num_cpus=1)
cached, refs = zmesh.remote(memo="cache"), []
for value in Pair(), Settings(), Annotated(), Model(), Kind.FIRST:
    refs += [cached(scale).remote(value), cached(lambda: scale(value)).remote()]
    refs += [cached(functools.partial(scale, value)).remote()]
print(sum(ref.source is not None for ref in refs), *{*zmesh.get(refs)})
"""


def test_results_with_the_classes_of_the_script_are_found_without_a_task(tmp_path):
    pytest.importorskip("pydantic")
    (tmp_path / "main.py").write_text(SCRIPT_CLASSES)
    for rate, submitted in (1, 15), (1, 0), (22, 15), (1, 0):
        (tmp_path / "helper.py").write_text(f"RATE = {rate}\nclass Thing: pass")
        printed = subprocess.check_output([sys.executable, "-B", "main.py"], cwd=tmp_path, text=True)
        assert printed == f"{submitted} {rate}\n"


EDITS_WHILE_RUNNING = """
import pathlib, sys, zmesh

@zmesh.remote(memo="cache")
def cost(x):
    import late
    return late.RATE * x

zmesh.init("local", num_cpus=1)
zmesh.get(cost.remote(1))
pathlib.Path("late.py").write_text("RATE = 500")
print(zmesh.get(cost.remote(2)))
"""


def test_a_worker_with_an_older_import_does_not_store_for_the_edited_module(tmp_path):
    (tmp_path / "late.py").write_text("RATE = 1")
    (tmp_path / "main.py").write_text(EDITS_WHILE_RUNNING)
    outputs = [subprocess.check_output([sys.executable, "-B", "main.py"], cwd=tmp_path) for _ in range(2)]
    assert outputs[1] == b"1000\n"


@pytest.mark.slow
def test_a_tensor_is_identified_by_its_contents():
    torch = pytest.importorskip("torch", reason=".ci/run installs it")

    def tensors():
        numbers = torch.arange(6)
        return [
            numbers,
            numbers + 1,
            numbers.float(),
            numbers.reshape(2, 3),
            numbers.reshape(3, 2).T,
            numbers[0],
            numbers[:0],
            numbers.bfloat16(),
        ]

    kept = tensors(), tensors()
    first, second = (digests_of({str(index): value for index, value in enumerate(values)}) for values in kept)
    assert first == second
    assert len(set(first.values())) == len(first)


def test_a_module_that_is_passed_on_counts_as_a_whole(tmp_path):
    program = "import zmesh, hl; print(zmesh.get(zmesh.remote(memo='memo')(lambda n: getattr(hl, n)()).remote('a')))"
    for value in "1", "333":
        (tmp_path / "hl.py").write_text(f"def a(): return {value}")
        assert subprocess.check_output([sys.executable, "-B", "-c", program], cwd=tmp_path, text=True).strip() == value


LOOKUPS = """
import sys
class Metric:
    @classmethod
    def all(cls):
        return cls.__subclasses__()
class Loss(Metric):
    def value(self):
        return {rate}
def small():
    return {rate}
def by_globals(name): return globals()[name]()
def by_module(name): return getattr(sys.modules[__name__], name)()
def by_eval(name): return eval(name)()
def by_method(_): return Metric.all()[0]().value()
class Plain: pass
class Derived(Plain): rate = {rate}
def by_subclasses(_): return Plain.__subclasses__()[0].rate
"""


def test_code_that_is_looked_up_by_name_or_as_a_subclass_counts(tmp_path):
    script = """
import models, zmesh
def run(lookup):
    print("computed")
    return lookup("small")
zmesh.init("local", num_cpus=1)
lookups = [value for name, value in vars(models).items() if name.startswith("by_")]
print(zmesh.get([zmesh.remote(memo="memo")(run).remote(lookup) for lookup in lookups]))
"""
    (tmp_path / "main.py").write_text(script)
    for rate, computed in (1, 5), (22, 5), (22, 0):
        (tmp_path / "models.py").write_text(LOOKUPS.format(rate=rate))
        done = subprocess.run([sys.executable, "main.py"], cwd=tmp_path, capture_output=True, text=True, check=True)
        assert (str([rate] * 5) in done.stdout, done.stdout.count("computed"), done.stderr) == (True, computed, "")
