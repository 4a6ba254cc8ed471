"""Workers of Pool and Executor see what forked ones see, and their standard output arrives unchanged."""

import random
import subprocess
import sys

import numpy
import pytest

from zmesh._runtime.values import views
from zmesh._system import IS_LINUX

HEADER = """
import concurrent.futures, functools, multiprocessing, sys, warnings
if sys.argv[1] == "fork":
    warnings.filterwarnings("ignore", "This process")
    fork = multiprocessing.get_context("fork")
    Pool, Executor = fork.Pool, functools.partial(concurrent.futures.ProcessPoolExecutor, mp_context=fork)
else:
    import zmesh
    from zmesh import Executor
    from zmesh.util.multiprocessing import Pool
if sys.argv[1] in ("zmesh", "ray"):
    zmesh.init("local", num_cpus=2, ray_semantics=sys.argv[1] == "ray")
"""


@pytest.fixture
def run(tmp_path_factory):
    tmp_path = tmp_path_factory.mktemp("program")  # with --separate-hosts, the others get a copy of this

    def run(mode, script, **modules):
        for name, text in (modules | {"script": HEADER + script}).items():
            (tmp_path / f"{name}.py").write_text(text)
        command = [sys.executable, "script.py", mode]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, timeout=200, check=False)
        assert done.returncode == 0, done.stderr.decode()
        return done.stdout.decode(), done.stderr.decode()

    return run


PRELUDE = """
import collections, configparser, dataclasses, functools, logging, os, sqlite3, threading, types, numpy
@dataclasses.dataclass
class Settings:
    rate: int = 1
class Guarded:
    def __init__(self): self.lock, self.rate = threading.Lock(), 1
class Meta(type): pass
def remembered(function):
    seen = []
    @functools.wraps(function)
    def wrapper(*new):
        seen.extend(new)
        return seen, function(*new)
    return wrapper
class Counted:
    def __init__(self, function): functools.update_wrapper(self, function); self.calls = 0
    def __call__(self, step=0): self.calls += step; return self.calls
def counter():
    count = 0
    def add(step):
        nonlocal count
        count += step
        return add
    return add, lambda: count
def collect(seen, *new):
    seen.extend(new)
    return seen
"""
# How a module defines a variable @, how it is read, and how it is changed to a number #.
KINDS = [
    ("@ = 1", "@", "@ = #", "@ += #", "@, _ = #, 0"),
    ("@: int = int(os.environ.get('UNSET', 1))", "@", "@ = #", "@ *= #"),
    ("@ = None", "@", "@ = {#: [#]}", "@ = types.SimpleNamespace(n=#)"),
    ("@ = []", "@", "@.append(#)", "@ = [#]", "list.append(@, #)"),
    ("@ = {'a': {'b': 1}, 'c': 2}", "@", "@['a']['b'] = #", "@.pop('c', 0)"),
    ("@ = set('abc')", "sorted(@)", "@.add('#')", "@.clear()"),
    ("@ = collections.defaultdict(lambda: 7)", "(sorted(@.items()), @.default_factory())", "@[#] += 1"),
    ("@ = Settings()", "@", "@.rate = #", "@ = type(@)(#)", "setattr(@, 'rate', #)"),
    ("@ = Guarded()", "(@.rate, @.lock.locked())", "@.rate = #", "@ = type(@)()"),
    ("@ = {'db': sqlite3.connect(':memory:'), 'n': 1}", "(@['n'], @['db'].total_changes)", "@['n'] = #"),
    ("@ = numpy.zeros(20_000)", "@.sum()", "@[#] = #", "@ = @ + #"),
    ("@ = configparser.ConfigParser()", "@.sections()", "@.read_string('[s#]')"),
    ("class @:\n    rate = 1\n    seen = []", "(@().rate, @.seen)", "@.rate = #", "@.seen.append(#)"),
    ("@ = (dict(), 1)", "@", "@[0][#] = 1"),
    ("def @(): pass\n@.calls = 0", "@.calls", "@.calls += #"),
    ("def @(): return 1", "@()", "@ = lambda: #"),
    ("def @(*new, seen=[]): return seen.extend(new) or seen", "@()", "@(#)", "@.__kwdefaults__['seen'] = [#]"),
    (
        "def @(n=0, seen={}): return seen.update({n: 1}) or sorted({0, *seen})",
        "@()",
        "@(#)",
        "@.__defaults__ = 0, {#: 1}",
    ),
    ("@ = lambda *new, seen=[]: collect(seen, *new)", "@()", "@(#)"),
    ("def @(*new, seen=[]): return collect(seen, *new)\n@ = remembered(@)", "@()", "@(#)"),
    ("def @(*new, seen=[]): return collect(seen, *new)\n@ = functools.lru_cache(0)(@)", "@()", "@(#)"),
    ("def @(): pass\n@ = Counted(@)", "@()", "@(#)"),
    ("@ = counter()[0]", "(@(0) is @, @.__closure__[1].cell_contents)", "@(#)", "@ = counter()[0](#)"),
    ("@ = functools.partial(collect, [])", "@()", "@(#)", "@ = functools.partial(collect, [#])"),
    ("class @:\n    def __init__(self, *new, seen=[]): self.seen = collect(seen, *new)", "@().seen", "@(#)"),
    (
        "class @:\n    def add(*new, seen=[]): return collect(seen, *new)\n    add = staticmethod(add)",
        "@.add()",
        "@.add(#)",
    ),
    ("class @(metaclass=Meta):\n    seen = []", "@.seen", "@.seen.append(#)"),
    ("def @(x): return 0\n@ = functools.singledispatch(@)", "(@(1), @('a'))", "@.register(int, lambda x: #)"),
    ("@ = logging.getLogger('@')", "@.name", "@ = logging.getLogger('n#')"),
]


def generate(seed):
    """Return a script that creates several pools between changes, and its modules."""
    rng = random.Random(seed)
    modules = dict.fromkeys(("near", "far", "lazy"), PRELUDE)
    variables = [(rng.choice(list(modules)), f"v{index}", kind) for index, kind in enumerate(KINDS * 2)]
    for module in modules:
        own = [(name, kind) for home, name, kind in variables if home == module]
        modules[module] += "".join(kind[0].replace("@", name) + "\n" for name, kind in own)
        modules[module] += f"def read(): return [{', '.join(kind[1].replace('@', name) for name, kind in own)}]\n"
    copied = [(name, kind[1].replace("@", name)) for home, name, kind in variables if home == "far"][::2]
    modules["near"] += "".join(f"from far import {name}\n" for name, _ in copied)
    modules["near"] += "import far\ndef task(_):\n    import lazy\n"
    modules["near"] += (
        f"    return [*map(repr, read() + far.read() + lazy.read() + [{', '.join(r for _, r in copied)}])]\n"
    )

    def change():
        module, name, (_, _, *changes) = rng.choice(variables)
        statement = rng.choice(changes).replace("#", str(rng.randrange(2, 1000)))
        if rng.random() < 0.5:
            return statement.replace("@", f"{module}.{name}")
        function = f"change{len(modules[module])}"
        modules[module] += f"def {function}():\n    global {name}\n    {statement.replace('@', name)}\n"
        return f"{module}.{function}()"

    lines = [
        "import logging, types, near, far, lazy",
        "from far import collect, counter",
        "def task(n): return near.task(n)",
    ]
    for _ in range(4):
        lines += [change() for _ in range(10)]
        lines += ["def start():", f"    {change()}", f"    {change()}"]
        lines += [f"with {rng.choice(['Pool', 'Executor'])}(2, initializer={rng.choice(['start', None])}) as pool:"]
        for function in rng.choices(["task", "near.task"], k=2):
            lines += [f"    {change()}", f"    print(*sum(pool.map({function}, range(2)), []), sep='\\n')"]
    return "\n".join(lines), modules


@pytest.mark.parametrize("seed", range(12))
def test_generated_programs_print_what_they_print_with_forked_workers(run, seed):
    script, modules = generate(seed)
    (actual, _), (expected, _) = run("zmesh", script, **modules), run("fork", script, **modules)
    assert actual.splitlines() == expected.splitlines()


def test_modules_that_are_imported_later_see_the_values_that_they_saw_in_the_program(run):
    script = """
import base, plugin
for name, value in {"SIZE": 5, "SCALE": 6}.items(): setattr(base, name, value)
del base.GONE
base.OPTIONS["a"] = 1
import late
def task():
    before = base.read()
    import plugin, late
    return before, base.NAMES, plugin.size(), late.DOUBLE, hasattr(base, "GONE")
with Pool(1) as pool: print(pool.apply(task))
"""
    modules = {
        "base": "SIZE = GONE = 1\nSCALE = abs(2)\nNAMES, OPTIONS = [], {}\ndef read(o=OPTIONS): return SIZE, SCALE, o",
        "plugin": "import base\nbase.NAMES.append('plugin')\nN = abs(base.SIZE)\ndef size(): return N",
        "late": "import base\nDOUBLE = 2 * base.SIZE",
    }
    assert run("zmesh", script, **modules) == run("fork", script, **modules)


def test_the_state_in_functions_is_inherited_and_stays_shared(run):
    script = """
import state
state.add(2), state.default(3), state.SEEN.append(4), state.Point().seen.append(5)
def task():
    state.add(10), state.default(6)
    return state.read(), state.default(), state.SEEN, state.is_missing(), state.Point()
with Pool(1) as pool: print(pool.apply(task), pool.apply(task))
"""
    state = """
add, read = counter()
SEEN, MISSING = [], object()
def default(*new, seen=SEEN): return collect(seen, *new)
def is_missing(value=MISSING): return value is MISSING
@dataclasses.dataclass(frozen=True)
class Point:
    x: int = 1
    seen: list = dataclasses.field(default_factory=list)
"""
    assert run("zmesh", script, state=PRELUDE + state) == run("fork", script, state=PRELUDE + state)


def test_annotations_leave_the_namespace_of_their_class_alone(run):
    script = """
import state
state.Limits.top, state.LIMITS.top = 2, 3
with Pool(1) as pool: print(pool.apply(state.read))
"""
    state = """
@dataclasses.dataclass
class Limits:
    top: int = 1
LIMITS = Limits()
def read(): return repr(LIMITS), Limits.top, Limits.__annotations__
"""
    assert run("zmesh", script, state=PRELUDE + state) == run("fork", script, state=PRELUDE + state)


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_only_a_context_that_forks_passes_on_the_variables_of_modules(run, method):
    script = f"""
import state
state.RATE = 2
with Executor(1, multiprocessing.get_context("{method}")) as executor: print(executor.submit(state.read).result())
"""
    assert run("zmesh", script, state="RATE = 1\ndef read(): return RATE") == ("2\n" if method == "fork" else "1\n", "")


SPAWNING = """
import dataclasses, decimal, logging, multiprocessing, os, sys, numpy, state, zmesh
from concurrent.futures import ProcessPoolExecutor
logging.basicConfig(filename="log", level="INFO", format="%(message)s")
state.RATE, decimal.getcontext().prec = 2, 4
os.makedirs("out", exist_ok=True)
@dataclasses.dataclass
class Point: x: int
state.PLUGINS["point"] = lambda: Point(state.RATE)
def job(point):
    logging.info("job")
    return point, state.PLUGINS["point"](), str(1 / decimal.Decimal(3))
{top}
def main():
    state.RATE = 3
    kind = zmesh.Executor if sys.argv[1] == "zmesh" else ProcessPoolExecutor
    with kind(1, multiprocessing.get_context({method!r})) as pool:
        print(pool.submit(job, Point(2)).result()[1:])
    with open("log", "r+") as log: print(log.read(), log.truncate(0))
{last}
if __name__ == "__main__": main()
"""


@pytest.mark.parametrize(("method", "top"), [("spawn", ""), ("forkserver", "if sys.argv[1] == 'zmesh': zmesh.init()")])
def test_spawned_workers_repeat_the_top_of_a_guarded_script(tmp_path, method, top):
    def run(mode, last=""):
        (tmp_path / "main.py").write_text(SPAWNING.format(method=method, top=top, last=last))
        command = [sys.executable, "main.py", mode]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=200, check=False)

    (tmp_path / "state.py").write_text("RATE, PLUGINS = 1, {}")
    ours, theirs = run("zmesh"), run("standard")
    assert (ours.stdout, ours.stderr) == (theirs.stdout, "") == ("(Point(x=2), '0.3333')\njob\n 0\n", "")
    assert "Move this step under" in run("zmesh", "main()").stderr


@pytest.mark.parametrize("mode", ["zmesh", "alone"])
def test_a_file_that_a_worker_has_made_its_standard_output_is_complete(run, mode):
    script = """
def redirect(): sys.stdout = open("log", "w")
pool = Pool(1, redirect)
pool.map(print, range(3)), pool.close(), pool.join()
with open("log") as log: print(log.read().split())
"""
    assert run(mode, script) == ("['0', '1', '2']\n", "")


def test_with_the_semantics_of_ray_a_spawning_pool_gets_the_scripts_variables(run):
    script = """
rate = 1
def read(): return rate
if __name__ == "__main__":
    rate = 2
    multiprocessing.set_start_method("spawn")
    for context in None, multiprocessing.get_context():
        with Pool(1, context=context) as pool: print(pool.apply(read))
"""
    assert run("ray", script) == ("2\n2\n", "")


def test_the_workers_of_joblib_do_not_import_the_script(run):
    script = """
import joblib, state, zmesh.util.joblib
state.RATE = 2
if __name__ == "__main__":
    zmesh.util.joblib.register()
    print(joblib.Parallel(2, backend="zmesh")([joblib.delayed(state.read)()]))
"""
    assert run("zmesh", script, state="RATE = 1\ndef read(): return RATE") == ("[1]\n", "")


@pytest.mark.parametrize(
    "context", ["multiprocessing.get_context('spawn')", "multiprocessing.set_start_method('spawn')"]
)
def test_spawned_workers_use_their_own_import_of_the_script(run, context):
    script = f"""
import dataclasses, enum, os, sqlite3, state
from state import SETTINGS
class Mode(enum.Enum): FAST = 1
class Refused(Exception): pass
@dataclasses.dataclass(frozen=True, slots=True)
class Model:
    size: int
    class Part(enum.Enum): A = 1
    def look(self): return self.size, rate, loaded
class Tee:
    def __init__(self): self.file, self.stream = open("log", "a"), sys.stdout
    def write(self, text): self.file.write(text); self.file.flush(); return self.stream.write(text)
    def flush(self): self.stream.flush()
def refuse(): raise Refused(loaded)
state.MODE, state.MODELS, state.refuse = Mode.FAST, {{Model(1): Model}}, refuse
rate, loaded, pid, database, sys.stdout = 1, None, os.getpid(), sqlite3.connect(":memory:"), Tee()
def part(value): return Model.Part(value)
def nested():
    with Pool(1) as inner: return zmesh.get(zmesh.remote(lambda: Model(3)).remote()), inner.map(part, [1])
def load(): global loaded; loaded = SETTINGS["name"] = "weights"
def job(model):
    print(state.SETTINGS, pid == os.getpid(), database.execute("select 1").fetchone(), flush=True)
    try: state.refuse()
    except Refused as error: return error.args, state.MODE is Mode.FAST, state.MODELS[model](2), model.look()
if __name__ == "__main__":
    rate, offset = 2, 10
    kind = Executor if sys.argv[1] == "own" else concurrent.futures.ProcessPoolExecutor
    with kind(1, {context}, load) as pool:
        result = pool.submit(job, Model(1)).result()
        if sys.argv[1] == "own":
            assert pool.submit(lambda model: (type(model) is Model, loaded, offset), zmesh.put(Model(1))).result() == (
                True, "weights", 10
            )
            assert pool.submit(nested).result() == (Model(3), [Model.Part.A])
            assert type(pool.submit(refuse).exception()) is Refused
    with open("log", "r+") as log: print(result, result[2] == Model(2), log.read().count("name"), log.truncate(0))
"""
    theirs = run("standard", script, state="SETTINGS = {}")
    assert run("own", script) == theirs
    assert "(('weights',), True, Model(size=2), (1, 1, 'weights')) True 1 0" in theirs[0]


@pytest.mark.parametrize("pool", ["Pool", "Executor"])
def test_an_import_prints_and_logs_once_as_with_forked_workers(run, pool):
    module = """
import logging, sys
log = logging.getLogger("tools")
log.addHandler(logging.StreamHandler(sys.stdout))
print("loading"); print("a notice", file=sys.stderr); log.warning("imported"); logging.info("ready")
def job(n): log.warning("call %d", n); import later
"""
    script = f"""
import logging; logging.basicConfig(filename=sys.argv[1] + ".log", level="INFO")
import tools
with {pool}(1) as pool: list(pool.map(tools.job, range(2)))
print(open(sys.argv[1] + ".log").read())
"""
    ours, original = (run(mode, script, tools=module, later="print('later', flush=True)") for mode in ("zmesh", "fork"))
    assert (sorted(ours[0].splitlines()), ours[1]) == (sorted(original[0].splitlines()), original[1])
    assert "later" in ours[0]


def test_an_import_that_fails_only_in_a_worker_keeps_its_output(run):
    module = """
import logging, multiprocessing
if multiprocessing.parent_process(): print("a file is missing"); logging.error("no data"); raise ImportError
def job(): pass
"""
    script = """
import logging; logging.basicConfig(stream=sys.stdout)
import tools
with Executor(1) as pool: print(repr(pool.submit(tools.job).exception()))
"""
    assert {"a file is missing", "ERROR:root:no data", "ImportError()"} == {
        *run("zmesh", script, tools=module)[0].splitlines()
    }


def test_a_function_that_is_decorated_after_the_import_raises(run):
    script = """
import state
print(Pool(1).apply(state.call))
state.plain = state.remembered(state.plain)
try: Pool(1).apply(state.call)
except Exception as error: print(error)
"""
    state = "def plain(): return 1\ndef call(): return plain()"
    output, _ = run("zmesh", script, state=PRELUDE + state)
    assert output.startswith("1\n")
    assert "has decorated `state.plain`" in output


def test_what_the_import_computes_is_the_programs(run):
    script = "import config\nprint(Pool(1).apply(config.start) == config.START)"
    assert run("zmesh", script, config="import time\nSTART = time.time()\ndef start(): return START") == ("True\n", "")


def test_computed_values_are_inherited_however_the_program_changes_them(run):
    script = """
import derived, passed as other, reflected
derived.OPTIONS["rate"] = 2
derived.settings().rate = 3
setattr(derived.Config, "rate", 4)
derived.fill()
derived.enable()
vars(other).update(RATE=5)
reflected.assign("RATE", 6)
def task(): return derived.read(), other.RATE, reflected.RATE
with Pool(1) as pool: print(pool.apply(task))
"""
    derived = """
import os, types
PID, VERBOSE = os.getpid(), False
OPTIONS = {"pid": PID, "rate": 1}
SETTINGS = types.SimpleNamespace(rate=1)
LARGE = bytearray(20 << 20)
class Config: rate = abs(1)
def settings(): return SETTINGS
def fill(): LARGE[0] = 7
def enable():
    global VERBOSE
    if not VERBOSE: VERBOSE = True; print(end="")
def read(): return OPTIONS["rate"], SETTINGS, Config.rate, LARGE[0], VERBOSE
"""
    reflected = "import sys\nRATE = abs(1)\ndef assign(*pair): setattr(sys.modules[__name__], *pair)"
    modules = {"derived": derived, "passed": "RATE = abs(1)", "reflected": reflected}
    assert run("zmesh", script, **modules) == run("fork", script, **modules)


OWN_VALUES = """
import os, pathlib, random, sqlite3, tempfile, numpy
from os import environ
from sys import path
HERE = pathlib.Path(__file__).parent
OPTIONS = {"input": HERE / "unused.py", "names": [str(HERE / "unused.py")], "rate": 1}
PID = os.getpid()
SCALE = abs(1)
SCRATCH = tempfile.TemporaryDirectory()
db = None
def connect():
    global db
    db = db or sqlite3.connect(":memory:")
    return db
def task(_):
    assert os.path.isdir(SCRATCH.name) and connect().total_changes == 0
    assert OPTIONS["input"].exists() and os.path.exists(*OPTIONS["names"]) and OPTIONS["rate"] == 2
    assert environ is os.environ and environ['OWN'] == '1' and str(HERE) in path and SCALE == 5
    SCRATCH.cleanup()
    return PID
"""


def test_workers_keep_their_paths_and_what_cannot_be_copied(run):
    script = """
import os, own, unused
own.OPTIONS["rate"], unused.N = 2, 2
own.connect()
def configure(module): module.SCALE = 5
configure(own)
with Pool(2, maxtasksperchild=1, options={"runtime_env": {"env_vars": {"OWN": "1"}}}) as pool:
    assert pool.map(own.task, range(2)) == [os.getpid()] * 2
assert os.path.isdir(own.SCRATCH.name)
assert zmesh.get(zmesh.remote(lambda: vars(own)["OPTIONS"]["rate"]).remote()) == 1
"""
    assert run("zmesh", script, own=OWN_VALUES, unused="import own\nN = own.PID\nprint('imported')") == (
        "imported\n",
        "",
    )


def test_a_value_that_workers_cannot_load_fails_every_call(run):
    script = """
import config, pytest
class Broken:
    def __reduce__(self): return __import__, ("no_such_package",)
config.MODEL = Broken()
with Pool(1) as pool:
    for _ in range(2):
        with pytest.raises(Exception, match="cannot load the program's value of `MODEL`"): pool.apply(config.read)
"""
    run("zmesh", script, config="MODEL = None\ndef read(): return MODEL")


def test_a_worker_gets_nothing_of_a_module_that_it_does_not_import(run):
    script = """
import gc, private
def has_password():
    secret = bytes(reversed(b"2retnuh"))
    values = [value for holder in gc.get_objects() for value in gc.get_referents(holder)]
    values += [value for holder in values if type(holder) in (dict, tuple) for value in gc.get_referents(holder)]
    return any(type(value) is bytes and value is not secret and secret in value for value in values)
with Pool(1) as pool: print(pool.apply(has_password))
"""
    assert run("zmesh", script, private="PASSWORD = 'hunter' + '2'") == ("False\n", "")


@pytest.mark.slow
@pytest.mark.parametrize("end", ["executor.shutdown(); print('ended')", "pass"])
def test_an_executor_waits_for_the_threads_of_its_workers(run, end):
    script = f"""
import threading, time
def work(number):
    threading.Thread(target=lambda: time.sleep(6) or print("saved")).start()
executor = Executor(2, max_tasks_per_child=2)
list(executor.map(work, range(3)))
{end}
"""
    assert run("zmesh", script)[0] == "saved\n" * 3 + "ended\n" * (end != "pass")


@pytest.mark.slow
def test_spawned_workers_run_the_exit_handlers_of_c(run):
    script = """
import ctypes
def work():
    libc = ctypes.CDLL(None)
    libc.strdup.restype = ctypes.c_void_p
    libc.__cxa_atexit(libc.puts, ctypes.c_void_p(libc.strdup(b"ended")), None)
with Executor(1, multiprocessing.get_context("spawn")) as executor: executor.submit(work).result()
"""
    assert run("zmesh", script) == ("ended\n", "")


NOISY = """
import warnings
class Rough(UserWarning): pass
warnings.warn("at import", DeprecationWarning)
warnings.simplefilter("always", Rough)
def task(text):
    try: warnings.warn(text, Rough)
    except Rough: return "raised"
"""


@pytest.mark.parametrize("pool", ["Pool", "Executor"])
def test_workers_have_the_warning_filters_of_the_program(run, pool):
    script = f"""
import noisy
warnings.filterwarnings("error", module="noisy")
warnings.filterwarnings("ignore", "quiet", noisy.Rough)
with {pool}(1) as pool: print(*pool.map(noisy.task, ["quiet", "loud"]))
"""
    assert run("zmesh", script, noisy=NOISY) == run("fork", script, noisy=NOISY) == ("None raised\n", "")


CALLS = {
    "Pool": "Pool(1).apply(show)",
    "Executor": "Executor(1).submit(show).result()",
    "nested": "zmesh.get(zmesh.remote(lambda: Pool(1).apply(show)).remote())",
    "joblib": "import joblib, zmesh.util.joblib as j; j.register(); joblib.Parallel(2, 'zmesh')([(show, (), {})])",
    "dask": "import dask, zmesh.util.dask as d; dask.delayed(show)().compute(scheduler=d.get)",
}


@pytest.mark.parametrize("name", CALLS)
def test_standard_output_is_unchanged(run, name):
    pytest.importorskip(name if name in ("joblib", "dask") else "zmesh")
    text = "same\nsame\n\n1,2\r\n\rbar\r" + "x" * 1_100_000 + "\nopen"
    output, _ = run("zmesh", f"def show(): print({text!r}, end='')\n{CALLS[name]}")
    assert output.split("x" * 1_100_000) == text.split("x" * 1_100_000)


def test_standard_output_has_a_prefix_with_the_semantics_of_ray(run):
    assert "Worker pid=" in run("ray", "Pool(1).apply(print, [1])")[0]


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["Pool", "Executor"])
def test_writes_to_an_inherited_memmap_reach_its_file_but_an_argument_is_a_copy(run, pool):
    script = f"""
import numpy
whole = numpy.memmap("table", float, "w+", shape=(4, 6))
views = {{"second": numpy.asarray(whole)[1]}}
def keep(row):
    global third
    third = row
def fill(item):
    column, argument = item
    whole[0, column] += 1
    views["second"][column] = third[column] = argument[column] = column
with {pool}(2, initializer=keep, initargs=(whole[2],)) as pool:
    for _ in range(2):
        list(pool.map(fill, [(column, whole[3]) for column in range(6)]))
        print(whole.sum(axis=1))
"""
    assert run("zmesh", script) == run("fork", script) == ("[ 6. 15. 15.  0.]\n[12. 15. 15.  0.]\n", "")


SHARED_MEMORY = {
    "RawArray": "out = numpy.frombuffer(multiprocessing.RawArray('d', 4))",
    "ctypes": "out = multiprocessing.RawArray('d', 4)",
    "Array": "out = numpy.ctypeslib.as_array(multiprocessing.Array('d', 8).get_obj())[::2]",
    "mmap": "out = numpy.frombuffer(mmap.mmap(-1, 32))",
    "SharedMemory": "memory = shared_memory.SharedMemory(create=True, size=32); memory.unlink()\n"
    "out = numpy.ndarray(4, buffer=memory.buf)",
    "a strided view": "out = numpy.lib.stride_tricks.as_strided(numpy.frombuffer(mmap.mmap(-1, 32)))",
    "a masked array": "out = numpy.ma.masked_array(numpy.frombuffer(mmap.mmap(-1, 32)))",
    "torch": "import torch; out = torch.zeros(8).share_memory_()[:4]",
}
WAYS_TO_INHERIT = {
    "global": "def job(n): out[n] += 1\npool = Pool(2)",
    "initargs": "def keep(given): global kept; kept = given\ndef job(n): kept[n] += 1\npool = Pool(2, keep, [out])",
    "module": "from tools import job, out\npool = Pool(2)",
}


@pytest.mark.parametrize("way", WAYS_TO_INHERIT)
@pytest.mark.parametrize(
    "kind", [pytest.param(kind, marks=[pytest.mark.slow] * (kind == "torch")) for kind in SHARED_MEMORY]
)
def test_writes_to_shared_memory_reach_the_program_or_raise(run, kind, way):
    creation = (
        f"import mmap, multiprocessing, numpy\nfrom multiprocessing import shared_memory\n{SHARED_MEMORY[kind]}\n"
    )
    script = f"""{creation}
try:
    exec({WAYS_TO_INHERIT[way]!r})
    with pool:
        for _ in range(4): pool.map(job, range(4))
    print([int(value) for value in out])
except Exception as error:
    print(type(error).__name__)
"""
    module = creation + "def job(n): out[n] += 1"
    assert run("zmesh", script, tools=module)[0] == "SerializationError\n"
    if IS_LINUX:
        assert run("alone", script, tools=module)[0] == "[4, 4, 4, 4]\n"


def test_a_modules_objects_of_multiprocessing_raise_only_when_actors_use_them(run):
    module = """
import multiprocessing as standard, zmesh.util.multiprocessing as ours
count, lock, queue, parts = standard.Value("i"), standard.Lock(), standard.Queue(), {"done": standard.Event(), "n": 1}
total = ours.Value("i")
def job(line): exec(line)
"""
    script = """
import tools
with Executor(1) as pool:
    for line in "count.value = 1", "with lock: pass", "queue.put(1)", "parts['done'].set()", "total.value = parts['n']":
        print(type(pool.submit(tools.job, line).exception()).__name__)
print(tools.total.value)
"""
    assert run("zmesh", script, tools=module)[0].split() == ["SerializationError"] * 4 + ["NoneType", "1"]


def test_actors_may_read_shared_memory_and_write_to_a_private_map(run):
    script = """
import mmap, numpy
from zmesh.util.multiprocessing import Process
shared, private = numpy.frombuffer(mmap.mmap(-1, 32)), numpy.frombuffer(mmap.mmap(-1, 32, access=mmap.ACCESS_COPY))
stored = zmesh.get(zmesh.put(numpy.zeros(100_000)))
def job(): private[0] = stored[0] = 1; return float(shared[0])
with Pool(1) as pool:
    for shared[0] in 1, 2: print(pool.apply(job))
for start in Process(target=len, args=[shared]).start, lambda: Pool(1, len, [shared]):
    try: start()
    except zmesh.exceptions.SerializationError as error:
        print("shared memory" in str(error) and "put()" not in str(error))
"""
    assert run("zmesh", script) == ("1.0\n2.0\nTrue\nTrue\n", "")


VIEWS = ["@[1:-1]", "@.T", "@[::-1, 1]", "@.reshape(-1, order='A')", "@[2:, ::2]", "@.view('u8')[0]", "@[:1]", "@"]


@pytest.mark.parametrize("seed", range(4))
def test_global_views_of_one_array_stay_views(run, seed):
    rng = random.Random(seed)
    script = "import numpy\n"
    for number in range(10):
        shape, order = (rng.choice([4, 40_000]), 4), rng.choice("CF")
        first, second = (rng.choice(VIEWS).replace("@", f"whole{number}") for _ in range(2))
        script += f"""
whole{number} = numpy.arange({shape[0] * 4}.0).reshape({shape}, order={order!r})
first{number}, second{number} = {first}, {second}
def job(value): first{number}[...] = value; return second{number}.tolist()[:3], second{number}.flags.writeable
with Pool(1) as pool: print(str(pool.map(job, [-0.0, 7], 1))[:2000])
"""
    assert run("zmesh", script) == run("fork", script)


LAYERS = {
    "a list": ("layers = [flat[:2], flat[2:]]", "layers[1]"),
    "a dict of tuples": ("layers = {'w': (flat[1:].reshape(-1, 1),)}", "layers['w'][0]"),
    "an instance": ("class Net: pass\nnet = Net(); net.weights = flat[::2]", "net.weights"),
    "a class": ("class Net: weights = flat[3:]", "Net.weights"),
    "a closure": ("get = (lambda view: lambda: view)(flat[1:])", "get()"),
    "a global": ("weights = flat[2:]", "weights"),
}


@pytest.mark.parametrize("layers", LAYERS)
def test_views_inside_other_values_stay_views(run, layers):
    creation, view = LAYERS[layers]
    code = f"import numpy\nflat = numpy.zeros(6)\n{creation}\ndef job(n): flat[:] += n; return {view}.sum()\n"
    script = code + "flat += 1\nwith Pool(1) as pool: print(pool.map(job, [1, 2], 1))"
    assert run("zmesh", script) == run("fork", script)


def test_views_stay_views_in_initargs_and_modules_but_not_in_tables(run):
    module = """
import numpy
flat = numpy.zeros(6); head = flat[:2]
def resize(): global other, layers; other = numpy.ones(8); layers = [other[:4], other[4:]]
def job(n): flat[:] += n; other[:] += n; return head.sum(), layers[1].sum()
"""
    script = """
import numpy, pandas, tools
tools.resize(); tools.flat[5] = 1
given = numpy.zeros(4)
table = pandas.DataFrame({"a": [1.0, 2.0]}); part = table[:1]
def keep(*arrays): global whole, tail; whole, [tail] = arrays
def job(n):
    whole[:] += n; part.iloc[0, 0] = n
    return tail.sum(), table.a.sum(), tools.job(n)
with Pool(1, keep, (given, [given[1:]])) as pool: print(pool.map(job, [3, 4], 1))
"""
    assert run("zmesh", script, tools=module) == run("fork", script, tools=module)


def test_the_memory_of_a_modules_views_is_stored_once(run):
    script = """
import tools
with Pool(1) as pool:
    print(pool.apply(tools.job), sum(row["size"] for row in zmesh.util.state.list_objects()) // tools.table.nbytes)
"""
    module = (
        "import numpy\ntable = numpy.ones((10**5, 5))\na, b, c, d, e = table.T\ndef job(): a[0] = 2; return table[0, 0]"
    )
    assert run("zmesh", "import zmesh.util.state" + script, tools=module) == ("2.0 1\n", "")


def test_only_arrays_that_may_overlap_are_sent_as_views(monkeypatch):
    table = numpy.zeros((100, 100))
    assert not views.spans_of([table[:, 0], table[:, 1], table[:50, 2], numpy.zeros(3)])
    assert len(views.spans_of([table[:, 0], table[::7, 1], table[::3, 1]])) == 3
    assert len({id(span) for span in views.spans_of([table, *table]).values()}) == 1

    assert len(views.spans_of(list(numpy.zeros((10, 1000)).T[::4]))) == 250

    def undecided(*_, **__):
        raise numpy.exceptions.TooHardError

    monkeypatch.setattr(numpy, "shares_memory", undecided)
    assert len(views.spans_of([table[:, 0], table[:, 1]])) == 2


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["zmesh", "alone"])
def test_a_write_to_a_shared_tensor_in_an_argument_raises(run, mode):
    script = """
import torch
model, table = torch.nn.Linear(2, 1).share_memory(), torch.ones(4, 1000).share_memory_()
def train(model, _=None): model.weight.data += 1
def fill(row): row[0] = 2
def read(row): return (row.clone().add_(1) + row).sum().item()
with Pool(1) as pool:
    for job, items in (train, [model]), (functools.partial(train, model), [0]), (fill, list(table)):
        try: pool.map(job, items)
        except zmesh.exceptions.SerializationError as error: print("shared memory" in str(error))
    print(pool.map(read, table[:2]), pool.map(fill, [torch.ones(2)]))
import joblib, zmesh.util.joblib
zmesh.util.joblib.register()
assert joblib.Parallel(2, backend="zmesh")(joblib.delayed(fill)(row) for row in table) == [None] * 4  # as with loky
"""
    assert run(mode, script) == ("True\nTrue\nTrue\n[3000.0, 3000.0] [None]\n", "")


INITIALIZERS = [
    "def init(given): global limit; limit = given",
    "def setup(given): global limit; limit = given + 0\ndef init(given): setup(given)",
    "def setup(_, given): global limit; limit = given\ninit = functools.partial(setup, None)",
    "def init(given): sys.modules[__name__].limit = given + 5",
]


@pytest.mark.parametrize("mode", ["zmesh", "alone"])
def test_what_an_initializer_sets_outlasts_the_scripts_changes(run, mode):
    script = "def read(): return limit\n"
    for initializer in INITIALIZERS:
        script += f"""{initializer}
limit = 1
with Pool(1, init, [limit]) as pool:
    for limit in 1, 2: print(pool.apply(read))
"""
    assert run(mode, script) == run("fork", script)


def test_workers_get_their_own_locks_and_thread_local_values(run):
    script = """
import sqlite3, threading
local, lock, guarded = threading.local(), threading.Lock(), [threading.RLock()]
local.offset = 10
def connect(): local.database = sqlite3.connect(":memory:")
def job(n):
    with lock, guarded[0]: return local.database.execute("select ?", [n + local.offset]).fetchone()
with Pool(2, connect) as pool: print(pool.map(job, range(3)), pool.map(job, [5]))
"""
    assert run("zmesh", script) == run("fork", script)


def test_a_modules_cached_singletons_are_inherited(run):
    module = """
import functools, os, sqlite3, types
@functools.cache
def settings(): return types.SimpleNamespace(rate=1)
@functools.lru_cache(1)
def token(): return os.environ["TOKEN"]
@functools.cache
def database(): return sqlite3.connect(":memory:")
"""
    script = """
import os
from tools import database, settings, token
settings().rate, os.environ["TOKEN"] = 2, "first"
token(), database()
os.environ["TOKEN"] = "second"
def job(): return settings().rate, token(), token.cache_clear(), token(), database().execute("select 1").fetchone()
with Pool(1) as pool: print(pool.apply(job))
"""
    assert run("zmesh", script, tools=module) == run("fork", script, tools=module)


def test_a_change_to_a_variable_empties_the_caches_that_use_it(run):
    script = """
def scale(n): return n * factor
@functools.cache
def scaled(n): return scale(n)
@functools.cache
def model(): return []
def job(): model().append(1); return scaled(2), len(model())
with Pool(1) as pool:
    for factor in 1, 7: print(pool.apply(job))
"""
    assert run("zmesh", script) == ("(2, 1)\n(14, 2)\n", "")


SETTINGS = """
import csv, decimal, locale, logging, numpy, tempfile
tempfile.tempdir = '.'
logging.captureWarnings(True)
decimal.getcontext().prec = 50
numpy.seterr(divide="raise"), numpy.set_printoptions(precision=2)
sys.setrecursionlimit(5000), csv.field_size_limit(10**7), locale.setlocale(locale.LC_COLLATE, "C.UTF-8")
def look(_):
    basics = sys.getrecursionlimit(), csv.field_size_limit(), locale.setlocale(locale.LC_COLLATE)
    basics += tempfile.gettempdir(), warnings.showwarning.__module__
    return basics, 1 / decimal.Decimal(7), numpy.geterr(), str(numpy.ones(1) / 3)
"""
LIBRARY_SETTINGS = """
import matplotlib.style, mpmath, pandas, sklearn, torch
torch.set_grad_enabled(False), sklearn.set_config(transform_output="pandas"), pandas.set_option("display.precision", 2)
mpmath.mp.dps = 40
matplotlib.style.use("ggplot"), torch.set_default_dtype(torch.float64)
def look(_):
    style = [matplotlib.rcParams[name] for name in ("axes.facecolor", "axes.prop_cycle")]
    modes = torch.is_grad_enabled(), sklearn.get_config(), str(pandas.Series([1 / 3]))
    return str(mpmath.sqrt(2)), torch.zeros(1).dtype, style, modes
"""


@pytest.mark.parametrize(
    "settings", [SETTINGS, pytest.param(LIBRARY_SETTINGS, marks=pytest.mark.slow)], ids=["python", "libraries"]
)
def test_workers_inherit_common_settings(run, settings):
    script = settings + "with Pool(1) as pool: print(pool.map(look, range(2)), pool.apply(look, [0]))"
    assert run("zmesh", script) == run("fork", script)


OUTPUT = """
import logging, os, pathlib, shutil, tempfile
from os import remove
class Files: delete = os.unlink
{}
def work(n):
    with open("out/rows", "a") as file: file.write(f"{{n}}\\n")
    Files.delete(pathlib.Path(f"out/{{n}}").touch() or f"out/{{n}}")
    logging.getLogger("work").warning("row %d", n)
    if "kept" in globals(): print(n, file=kept, flush=True)
    if "both" in globals(): both.seek(0); print(len(both.read()), file=both, flush=True)
"""
USE_OUTPUT = """
import os, pathlib, shutil
shutil.rmtree("out", ignore_errors=True)
import output
pathlib.Path("out/own").write_text("own")
for first in 0, 2:
    with Pool(1) as pool: pool.map(output.work, [first, first + 1])
print({path.name: path.read_bytes() for path in sorted(pathlib.Path("out").iterdir())})
"""
PREPARATIONS = [  # what a module may do when it is imported, after it has made the folder
    "shutil.rmtree('out'); pathlib.Path('out').mkdir()",
    "for path in pathlib.Path('out').iterdir(): path.unlink()",
    "if os.path.exists('out/rows'): remove('out/rows')",
    "if os.path.exists('out/rows'): os.rename('out/rows', 'out/old')",
    "with open('out/rows', 'w') as file: file.write('header\\n')",
    "with open('out/rows', mode='a') as file: file.write('header\\n')",
    "with open('out/rows', 'a+') as file: file.write('a\\n'); file.seek(0); assert file.read().endswith('a\\n')",
    "with open('out/rows', 'ab+') as file: file.write(b'b\\n'); file.seek(0); assert file.read() != b''",
    "pathlib.Path('out/rows').write_bytes(b'header\\n')",
    "shutil.copyfile(os.devnull, 'out/rows')",
    "pathlib.Path('out/new').write_text('header\\n'); os.replace('out/new', 'out/rows')",
    "with tempfile.TemporaryDirectory(dir='out') as scratch: pathlib.Path(scratch, 'file').write_text('')",
    "os.mkdir('out/new'); open('out/new/file', 'x').close(); os.remove('out/new/file'); os.rmdir('out/new')",
    "with tempfile.NamedTemporaryFile() as new: pathlib.Path(new.name).write_text('a'); assert new.read() == b'a'",
    "os.replace(tempfile.mkstemp(dir='out')[1], 'out/empty')",
    "os.close(os.open('out/lock', os.O_CREAT | os.O_EXCL)); os.unlink('out/lock')",
    "pathlib.Path('out/latest').unlink(missing_ok=True); os.symlink(os.devnull, 'out/latest')",
    "with open('out/rows', 'w+') as file: file.write('a\\n'); file.seek(0); assert file.read() == 'a\\n'",
    "import sqlite3; sqlite3.connect(':memory:').close()",
    "if os.path.exists('out/rows'): os.truncate('out/rows', 0)",
    "assert os.unlink in os.supports_dir_fd",
    "logging.getLogger('work').addHandler(logging.FileHandler('out/log', 'w'))",
    "kept = open('out/kept', 'a'); print('header', file=kept, flush=True)",
    "both = open('out/kept too', 'a+'); print('header', file=both, flush=True)",
]


@pytest.mark.parametrize("seed", range(4))
def test_importing_a_module_again_leaves_the_files_as_forked_workers_do(run, seed):
    steps = random.Random(seed).sample(PREPARATIONS[1:], len(PREPARATIONS) - 1)
    steps.sort(key=lambda step: "out/log" in step or "out/kept" in step)  # nothing removes those open files
    output = OUTPUT.format("\n".join(["os.mkdir('out')", PREPARATIONS[0], *steps]))
    actual, _ = run("zmesh", USE_OUTPUT, output=output)
    assert actual == run("fork", USE_OUTPUT, output=output)[0]
    assert "0\\n1\\n2\\n3\\n" in actual


def test_a_module_that_keeps_a_file_open_for_writing_raises_and_leaves_the_file(run):
    script = """
import output
output.kept.write("header"); output.kept.flush()
with Pool(1) as pool:
    try: pool.apply(output.work, [1])
    except Exception as error: print(error)
print(open("kept").read())
"""
    printed, _ = run("zmesh", script, output=OUTPUT.format("kept = open('kept', 'w')"))
    assert 'Open it where it is written, with the mode "a"' in printed
    assert printed.endswith("\nheader\n")


def test_calls_write_to_the_file_that_a_module_has_mapped(run):
    script = """
import mapped
for index in range(2):
    with Pool(1) as pool: pool.apply(mapped.fill, [index])
print(list(open("values", "rb").read()))
"""
    mapped = """
import numpy
VALUES = numpy.memmap("values", "u1", "w+", shape=2)
def fill(index): VALUES[index] = 7; VALUES.flush()
"""
    assert run("zmesh", script, mapped=mapped)[0] == "[7, 7]\n"


@pytest.mark.parametrize("buffering", [-1, 0])
def test_calls_write_to_a_file_that_a_module_has_opened_for_appending_and_mapped(run, buffering):
    script = """
open("values", "wb").close()
import mapped
for index in range(2):
    with Pool(1) as pool: pool.apply(mapped.fill, [index])
print(list(open("values", "rb").read()))
"""
    mapped = f"""
import mmap
file = open("values", "a+b", {buffering})
file.write(bytes(2)); file.flush()
VALUES = mmap.mmap(file.fileno(), 2)
def fill(index): VALUES[index] = 7; VALUES.flush(); file.write(b"\\1"); file.flush()
"""
    assert run("zmesh", script, mapped=mapped)[0] == run("fork", script, mapped=mapped)[0] == "[7, 7, 1, 1]\n"


def test_an_import_that_needs_its_removal_says_so_and_leaves_the_file(run):
    script = """
import database, traceback
database.connection.execute("insert into rows values (1)")
with Pool(1) as pool:
    try: pool.apply(database.count)
    except Exception as error: print(*traceback.format_exception(error))
print(database.count())
"""
    database = """
import pathlib, sqlite3
pathlib.Path("rows.db").unlink(missing_ok=True)
connection = sqlite3.connect("rows.db", autocommit=True)
connection.execute("create table if not exists rows (n)")
def count(): return sqlite3.connect("rows.db").execute("select count(*) from rows").fetchone()
"""
    printed, _ = run("zmesh", script, database=database)
    assert "rows.db. Move that step into a function" in printed
    assert printed.endswith("(1,)\n")


COMMANDS = ["os.system(@)", "subprocess.run(@, shell=True)", "subprocess.run(['sh', '-c', @])", "os.popen(@).read()"]


@pytest.mark.parametrize("command", COMMANDS)
def test_an_import_may_start_a_command_unless_it_has_removed_a_file(run, command):
    script = """
import harmless, refilling
for module in harmless, refilling:
    with Pool(1) as pool:
        try: print(pool.apply(module.read))
        except Exception as error: print(error, *error.__notes__)
print(refilling.read())
"""
    module = "import os, pathlib, subprocess\n{}\n{}\ndef read(): return open('rows').read().split()"
    harmless = module.format("", command.replace("@", "'true'"))
    refilling = module.format("pathlib.Path('rows').unlink(True)", command.replace("@", "'echo a >>rows'"))
    printed, _ = run("zmesh", script, harmless=harmless, refilling=refilling)
    assert "rows. Move that step into a function" in printed
    assert printed.splitlines()[0] == printed.splitlines()[-1] == "['a']"


EMPTYINGS = [
    "open(@, 'w').close()",
    "open(@, 'wb').write(b'')",
    "open(@, 'a').close(); os.truncate(@, 0)",
    "open(@, 'a').close(); os.rename(@, @ + '.old')",
    "open('new', 'w').close(); os.replace('new', @)",
    "shutil.copyfile(os.devnull, @)",
]
FILLINGS = {
    "os.system('echo a >>' + @)": "open(@).read().split()",
    "sqlite3.connect(@).executescript('create table if not exists t (n); insert into t values (1)')": (
        "sqlite3.connect(@).execute('select * from t').fetchall()"
    ),
}


@pytest.mark.parametrize("filling", FILLINGS, ids=["command", "sqlite"])
def test_an_import_does_not_fill_a_file_twice_that_it_has_emptied(run, filling):
    names = [f"rows{index}" for index in range(len(EMPTYINGS))]
    script = f"""
import {", ".join(names)}
for module in {", ".join(names)}:
    with Pool(1) as pool:
        try: pool.apply(module.read)
        except Exception as error: print(f"{{module.__name__}}. Move that" in str(error.__notes__), len(module.read()))
"""
    module = f"import os, shutil, sqlite3\n{{}}\n{filling}\ndef read(): return {FILLINGS[filling]}"
    modules = {name: module.format(step).replace("@", repr(name)) for name, step in zip(names, EMPTYINGS, strict=True)}
    assert run("zmesh", script, **modules)[0] == "True 1\n" * len(names)


def test_an_import_may_read_a_database_that_it_has_copied_but_not_fill_it_twice(run):
    script = """
import sqlite3
sqlite3.connect("template").executescript("create table if not exists t (n)")
import reading, filling
for module in reading, filling:
    with Pool(1) as pool:
        try: print(pool.apply(module.read))
        except Exception as error: print("filling.db. Move that" in str(error.__notes__), module.read())
"""
    module = """
import shutil, sqlite3
shutil.copyfile("template", __name__ + ".db")
sqlite3.connect(__name__ + ".db").executescript({!r})
def read(): return sqlite3.connect(__name__ + ".db").execute("select * from t").fetchall()
"""
    modules = {"reading": module.format("select * from t"), "filling": module.format("insert into t values (1)")}
    assert run("zmesh", script, **modules)[0] == "[]\nTrue [(1,)]\n"


FRESH_LOGS = [
    "logging.getLogger('work').addHandler(logging.FileHandler('log', 'w'))",
    "logging.getLogger('work').addHandler(logging.FileHandler('log', 'w')); logging.getLogger('work').error('begun')",
    "logging.basicConfig(filename='log', filemode='w')",
    "open('log', 'w').close(); logging.basicConfig(filename='log')",
    "pathlib.Path('log').unlink(missing_ok=True); logging.basicConfig(filename='log')",
]


@pytest.mark.parametrize("fresh_log", FRESH_LOGS)
def test_an_import_may_start_a_command_after_writes_that_lose_nothing(run, fresh_log):
    script = """
import output
for first in 0, 2:
    with Pool(1) as pool: print(pool.map(output.work, [first, first + 1]))
print([line for line in open("log") if "row" in line])
"""
    output = f"""
import logging, os, pathlib, resource, subprocess
limits = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (len(os.listdir("/dev/fd")) + 100, limits[1]))
for index in range(300): pathlib.Path("input%d" % index).write_text(str(index))
resource.setrlimit(resource.RLIMIT_NOFILE, limits)
pathlib.Path("new").write_text("echo 1"); os.replace("new", "tool")
os.symlink("/", "next"); os.replace("next", "top")
{fresh_log}
with open("version", "w") as file: subprocess.run(["sh", "tool"], stdout=file)
subprocess.run("true")
def work(n): logging.getLogger("work").warning("row %d", n); return open("version").read()
"""
    assert run("zmesh", script, output=output)[0] == run("fork", script, output=output)[0]


def test_files_are_kept_on_a_python_without_sqlite(run):
    script = """
sys.modules["_sqlite3"] = None
import os
from zmesh._parallel.actors import import_files
import_files.shared.is_seen_by_program = lambda path: True
with import_files.keeping_files(): os.remove("script.py")
print(os.path.exists("script.py"))
"""
    assert run("fork", script)[0] == "True\n"


def test_a_worker_does_all_that_the_program_has_not_done_by_an_import(run, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    script = """
import cached
def task():
    import late
    return cached.is_own(), open("file").read()
open("file", "w").close()
with Pool(1) as pool: print(pool.apply(task))
"""
    cached = """
import os, pathlib
pathlib.Path("~/.pid").expanduser().write_text(str(os.getpid()))
def is_own(): return pathlib.Path("~/.pid").expanduser().read_text() == str(os.getpid())
"""
    late = "with open('file', 'w') as file: file.write('late')"
    assert run("zmesh", script, cached=cached, late=late)[0] == "(True, 'late')\n"
