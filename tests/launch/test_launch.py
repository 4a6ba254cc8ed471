"""A launched program prints what the original does, and its last line says where the calls went."""

import os
import signal
import subprocess
import sys
import tempfile
import textwrap

import pytest

from tests.cli.test_map import ZMESH
from tests.until import until
from zmesh._launch import routes

PRELUDE = """
import concurrent.futures as futures, multiprocessing as mp, os, sys, threading
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import Pool

def square(x):
    return x * x
"""
# An installed package that passes its settings to its workers by forking.
TOOL = {
    "__init__.py": "",
    # Importing `registered` fills a table with a function whose module needs `base` to be finished.
    "table.py": "ENTRIES = []",
    "base.py": "from tool import table\nREADY = True\ndef count(): return len(table.ENTRIES)",
    "registered.py": "from tool.base import READY, table\ndef entry(): pass\ntable.ENTRIES.append(entry)",
    "odd.py": "class Meta(type):\n    __hash__ = None\nodd = Meta('Odd', (), {})()",
    "settings.py": "class Limits:\n    top = 0\nFACTOR, TABLE, HANDLE = None, {'add': [0]}, None",
    "modes.py": "import contextvars, threading\n"
    "state, variable = threading.local(), contextvars.ContextVar('mode', default='plain')\n"
    "def current(_):\n    return getattr(state, 'mode', 'plain'), variable.get()",
    "deep.py": "TREE = {'a': [{'b': {'c': 0}}], 'wide': {n: {'c': 0} for n in range(200)}}\n"
    "def leaves(_):\n    return TREE['a'][0]['b']['c'], TREE['wide'][150]['c']",
    "work.py": "from tool import settings\n"
    "def work(x):\n    return x * settings.FACTOR + settings.TABLE['add'][0] + settings.Limits.top\n"
    "def is_open(_):\n    return settings.HANDLE is not None",
}
IN_THE_MESH = {  # {name: (the number of calls, the program)}
    "pools": (
        15,
        """
        import multiprocessing.pool

        class Counting(mp.pool.Pool):
            def count(self, items):
                return sum(self.imap_unordered(square, iter(items)))

        def start(n):
            global offset
            offset = n

        def shifted(x, y):
            return x + y + offset

        if __name__ == "__main__":
            with Pool(2, start, [10]) as pool, mp.pool.ThreadPool(2) as threads:
                print(isinstance(pool, mp.pool.Pool), pool.starmap(shifted, [(1, 2), (3, 4)]), threads.map(square, [2]))
                print(type(pool.apply_async(square, ["x"]).wait()), pool.apply(shifted, [1], {"y": 2}))
            with Counting(2) as pool:
                print(pool.count(range(3)))
            pool = mp.get_context("spawn").Pool(2)
            result = pool.map_async(square, range(3))
            pool.close()
            pool.join()
            with ProcessPoolExecutor(2, initializer=start, initargs=[5]) as executor:
                print(result.get(), list(executor.map(shifted, range(5), range(5), chunksize=2)))
        """,
    ),
    "installed globals": (
        4,
        """
        from tool import settings, work
        settings.FACTOR, settings.TABLE["add"][0], settings.Limits.top = 3, 10, 100
        with mp.get_context("fork").Pool(2) as pool:
            settings.FACTOR = None
            print(pool.map(work.work, range(4)))
        """,
    ),
    "settings that spawned workers repeat": (
        2,
        """
        from tool import settings, work
        settings.FACTOR = 3
        if __name__ == "__main__":
            with ProcessPoolExecutor(2, mp.get_context("spawn")) as executor:
                print(list(executor.map(work.work, range(2))))
        """,
    ),
    "a table that a later import has filled": (
        1,
        """
        import tool.base
        import tool.registered
        def call(function):
            return function()
        with mp.get_context("fork").Pool(2) as pool:
            print(pool.apply(call, [tool.base.count]))
        """,
    ),
    "thread-local settings": (
        2,
        """
        from tool import modes
        modes.state.mode = "strict"
        with mp.get_context("fork").Pool(2) as pool:
            print(pool.map(modes.current, range(2)))
        """,
    ),
    "settings of scikit-learn, NumPy and decimal": (
        1,
        """
        import decimal, numpy, sklearn
        def settings():
            return sklearn.get_config()["transform_output"], numpy.geterr(), decimal.getcontext().prec
        sklearn.set_config(transform_output="pandas")
        numpy.seterr(all="raise")
        decimal.getcontext().prec = 50
        with mp.get_context("fork").Pool(2) as pool:
            print(pool.apply(settings))
        """,
    ),
    "seeded generators": (
        1,
        """
        import numpy, torch
        def draw():
            return numpy.random.rand(), torch.rand(1).item()
        numpy.random.seed(1)
        torch.manual_seed(2)
        with mp.get_context("fork").Pool(2) as pool:
            print(draw(), pool.apply(draw), draw())
        """,
    ),
    "the parent, and settings of the standard library": (
        1,
        """
        import socket
        def describe():
            parent = mp.parent_process()
            return parent.name, parent.is_alive(), socket.getdefaulttimeout(), len(str(10**5000))
        socket.setdefaulttimeout(70), sys.set_int_max_str_digits(0)
        with mp.get_context("fork").Pool(2) as pool:
            print(pool.apply(describe))
        """,
    ),
    "a deep change to a package": (
        1,
        """
        from tool import deep
        deep.TREE["a"][0]["b"]["c"], deep.TREE["wide"][150]["c"] = 1, 2
        with mp.get_context("fork").Pool(2) as pool:
            print(pool.apply(deep.leaves, [0]))
        """,
    ),
    "a package that the call uses indirectly": (
        1,
        """
        with open("site-packages/outer.py", "w") as source:
            source.write("def set_up():\\n    from tool import settings\\n    settings.FACTOR = 3\\n")
            source.write("def call():\\n    from tool import work\\n    return work.work(2)")
        import outer
        outer.set_up()
        with mp.get_context("fork").Pool(2) as pool:
            print(pool.apply(outer.call))
        """,
    ),
    "an exit handler at the top of the script": (
        2,
        """
        import atexit, pathlib
        atexit.register(pathlib.Path("part").unlink, missing_ok=True)
        if __name__ == "__main__":
            for _ in range(2):
                with ProcessPoolExecutor(2) as executor:
                    executor.submit(pathlib.Path("part").touch).result()
                print(os.path.exists("part"))
        """,
    ),
    "changes between calls": (
        3,
        """
        large = dict.fromkeys(range(300_000), 1)
        def scaled(x):
            return rate * x + large[0]
        with ProcessPoolExecutor(2, mp.get_context("fork")) as executor:
            for rate in (2, 3, 4):
                large[0] += 1
                print(executor.submit(scaled, x=5).result())
        """,
    ),
    "settings after the fork": (
        1,
        """
        import decimal
        from tool import deep
        def state():
            return decimal.getcontext().prec, deep.leaves(0)
        with mp.get_context("fork").Pool(2) as pool:
            decimal.getcontext().prec = deep.TREE["wide"][150]["c"] = 5
            print(pool.apply(state))
        """,
    ),
    "compiled state and patches at the top of the script": (
        2,
        """
        import csv, ctypes, json, sqlite3
        ctypes.CDLL(None).srand48(7)
        csv.register_dialect("bars", delimiter="|")
        json.JSONEncoder.default = lambda _, value: sorted(value)
        def state():
            return ctypes.CDLL(None).lrand48(), csv.get_dialect("bars").delimiter, json.dumps({2, 1})
        if __name__ == "__main__":
            for method in "forkserver", "spawn":
                with mp.get_context(method).Pool(2) as pool:
                    print(pool.apply(state))
        """,
    ),
    "names": (
        3,
        """
        def names():
            return __name__, mp.current_process().name.partition("-")[0]
        if __name__ == "__main__":
            with Pool(2) as pool, ProcessPoolExecutor(2) as executor:
                print(pool.apply(names), executor.submit(names).result())
            with mp.get_context("fork").Pool(2) as pool:
                print(pool.apply(names))
        """,
    ),
    "classes of the script": (
        11,
        """
        import dataclasses, enum
        @dataclasses.dataclass
        class Point:
            x: int
            def moved(self, *others):
                return Point(self.x + STEP), [other is others[0] for other in others]
        class Path:
            def __init__(self, points):
                self.points = points
            def has(self, point):
                return any(point is own for own in self.points)
        class Refusal(Exception):
            pass
        Kind, STEP = enum.Enum("Kind", "ONE"), 1
        def refuse(kind):
            raise Refusal(kind is Kind.ONE, kind)
        if __name__ == "__main__":
            STEP = 100
            with Pool(2) as pool, ProcessPoolExecutor(2) as executor:
                points = [Point(1), Point(2)]
                print(pool.map(Point.moved, points), list(pool.imap(Point.moved, iter(points))))
                print(pool.starmap(Point.moved, [points]), list(executor.map(Point.moved, points)))
                print(executor.submit(points[0].moved, points, points).result() == (Point(2), [True, True]))
                print(pool.map(Path(points).has, points))
                try:
                    pool.apply(refuse, [Kind.ONE])
                except Refusal as error:
                    print(error.args == (True, Kind.ONE))
        """,
    ),
    "chance at the top of the script": (
        6,
        """
        import random
        random.seed(1)
        SALT = os.urandom(8)
        def draw(_):
            return SALT, random.random()
        if __name__ == "__main__":
            with Pool(2, maxtasksperchild=1) as pool:
                print([len(set(values)) for values in zip(*pool.map(draw, range(6), 1))])
        """,
    ),
    "a script that clears its output": (
        4,
        """
        import glob, shutil
        print("top", flush=True)
        shutil.rmtree("out", ignore_errors=True)
        os.makedirs("out")
        for old in glob.glob("*.txt"):
            os.remove(old)
        BEFORE = glob.glob("*.txt")
        def write(x):
            open(f"out/{x}", "w").close(), open(f"{x}.txt", "w").close()
            return os.listdir("out") and BEFORE
        if __name__ == "__main__":
            for items in (0, 1), (2, 3):
                with Pool(2, maxtasksperchild=1) as pool:
                    print(pool.map(write, items, 1))
            print(sorted(os.listdir("out")), sorted(glob.glob("*.txt")))
        """,
    ),
    "hashes of strings": (
        1,
        """
        with mp.get_context("fork").Pool(2) as pool:
            print(pool.apply(hash, ["key"]) == hash("key"))
        """,
    ),
    "callbacks": (
        12,
        """
        import time
        total = 0
        def add(value):
            global total
            before = total
            time.sleep(0.1)
            total = before + value
        if __name__ == "__main__":
            with Pool(3) as pool:
                for result in [pool.apply_async(square, [x], callback=add) for x in range(12)]:
                    result.wait()
            print(total)
        """,
    ),
    "idle workers": (
        3,
        """
        import signal, time
        def start():
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.signal(signal.SIGTERM, lambda *_: os.write(1, b"the program's handler"))
        for x in range(3):
            with mp.get_context("fork").Pool(2, start) as pool:
                print(pool.apply(square, [x]))
                time.sleep(0.5)
        """,
    ),
    "manager": (
        2,
        """
        if __name__ == "__main__":
            with mp.Manager() as manager, Pool(2) as pool:
                seen = manager.list()
                pool.map(seen.append, [1, 2])
                process = mp.Process(target=seen.append, args=[3])
                process.start()
                process.join()
                print(sorted(seen), [name for name in ("set", "dict", "Value") if hasattr(manager, name)])
                if sys.version_info >= (3, 14):
                    unique = manager.set([1])
                    unique |= {2}
                    print(sorted(unique), unique - {1})
        """,
    ),
    "joblib and tqdm": (
        8,
        """
        from joblib import Parallel, delayed
        from tqdm.contrib.concurrent import process_map
        if __name__ == "__main__":
            print(process_map(square, range(2), max_workers=2, disable=True))
            for backend in "loky", "multiprocessing", "threading":
                print(Parallel(-1, backend)(delayed(square)(x) for x in range(3)))
            print(Parallel()(delayed(square)(x) for x in range(3)))
        """,
    ),
}
LOCAL = {  # {a part of the reason: the program, which runs with `fork`}
    "shared memory": """
        array = memoryview(mp.RawArray("b", 2)).cast("B")
        def fill(i):
            array[i] = 7
        with Pool(2) as pool:
            pool.map(fill, range(2))
        print(list(array))
        """,
    "handler of SIGALRM": """
        import signal
        signal.signal(signal.SIGALRM, lambda *_: print("timeout", flush=True))
        with Pool(2) as pool:
            pool.apply(signal.raise_signal, [signal.SIGALRM])
        """,
    "cached results of `settings`": """
        import functools
        @functools.cache
        def settings():
            return {"rate": 1}
        def rate():
            return settings()["rate"]
        settings()["rate"] = 5
        with Pool(2) as pool:
            print(pool.apply(rate))
        """,
    "Lock of multiprocessing": """
        from tool import settings, work
        settings.HANDLE = mp.Lock()
        with ProcessPoolExecutor(2) as executor:
            print(executor.submit(work.is_open, 0).result())
        """,
    "tool.settings.HANDLE": """
        from tool import settings, work
        settings.HANDLE = open(os.devnull, "w")
        with Pool(2) as pool:
            print(pool.map(work.is_open, [0]))
        """,
    "cannot travel": """
        log = open(os.devnull, "w")
        def start():
            global text
            text = "abc"
        def write(_):
            return log.write(text)
        with Pool(2, start) as pool:
            print(pool.map(write, [0]))
        """,
    "`rate` has changed": """
        def scaled(x):
            return rate * x
        with ProcessPoolExecutor(2) as executor:
            for rate in (2, 3):
                print(list(executor.map(scaled, [5])))
        """,
    "`items` has changed": """
        items = ()
        def count():
            return len(items)
        with Pool(2) as pool:
            items = (1,)
            print(pool.apply(count))
        """,
    "`tree` has changed": """
        import collections
        tree = {"a": [{"b": collections.deque([bytearray(1)])}]}
        def leaf():
            return tree["a"][0]["b"][0]
        with Pool(2) as pool:
            tree["a"][0]["b"][0][0] = 1
            print(pool.apply(leaf))
        """,
    "`tool.deep.TREE`": """
        from tool import deep
        deep.TREE["a"][0]["b"]["c"] = 1
        with Pool(2) as pool:
            deep.TREE["a"][0]["b"]["c"] = 2
            print(pool.apply(deep.leaves, [0]))
        """,
    "another order": """
        numbers = set(range(100))
        numbers -= set(range(100)) - {7, 16}
        def first():
            return list(numbers)
        with Pool(2) as pool:
            print(pool.apply(first) == list(numbers))
        """,
    "JSONEncoder`": """
        import json
        json.JSONEncoder.default = lambda _, value: sorted(value)
        with Pool(2) as pool:
            print(pool.apply(json.dumps, [{2, 1}]))
        """,
    "`time.time`": """
        import time, unittest.mock
        def now():
            return time.time()
        with unittest.mock.patch("time.time", return_value=5.0), Pool(2) as pool:
            print(pool.apply(now))
        """,
    "`string.digits`": """
        import string
        string.digits = "01"
        def digits():
            return string.digits
        with Pool(2) as pool:
            print(pool.apply(digits))
        """,
    "compiled code in ctypes": """
        import ctypes
        ctypes.CDLL(None).srand48(7)
        def draw():
            return ctypes.CDLL(None).lrand48()
        with Pool(2) as pool:
            print(pool.apply(draw))
        """,
    "given a Connection": """
        ours, theirs = mp.Pipe()
        with Pool(2) as pool:
            pool.apply(theirs.send, [1])
        print(ours.recv())
        """,
    "tool.modes.variable": """
        from tool import modes
        modes.variable.set("strict")
        with Pool(2) as pool:
            print(pool.map(modes.current, [0]))
        """,
    "`large` has changed": """
        import numpy
        large = numpy.ones(3_000_000)
        def last(_):
            return large[-1]
        with Pool(2) as pool:
            print(pool.map(last, [0]))
            large[-1] = 0
            print(pool.map(last, [0]))
        """,
    "initializer has a queue": """
        def serve(jobs, results):
            while True:
                results.put(square(jobs.get()))
        with mp.Manager() as manager:
            jobs, results = manager.Queue(), manager.Queue()
            with Pool(2, serve, [jobs, results]):
                jobs.put(3)
                print(results.get(timeout=10))
        """,
    "`journal.file`": """
        with open("journal.py", "w") as source:
            source.write("file = open('log', 'w', 1)\\ndef note(text): print(text, file=file)")
        import journal
        journal.note("first")
        with Pool(2) as pool:
            pool.apply(journal.note, ["second"])
        print(open("log").read())
        """,
    "`journal.log`": """
        with open("journal.py", "w") as source:
            source.write("import logging\\nlog = logging.getLogger('journal')\\n")
            source.write("log.addHandler(logging.FileHandler('log', 'w'))\\ndef note(text): log.error(text)")
        import journal
        journal.note("first")
        with Pool(2) as pool:
            pool.apply(journal.note, ["second"])
        print(open("log").read())
        """,
    "its own way": """
        import multiprocessing.pool
        class Own(mp.pool.Pool):
            Process = staticmethod(lambda context, **options: context.Process(**options))
        with Own(2) as pool:
            print(pool.map(square, [3]))
        """,
}


@pytest.fixture(scope="module", autouse=True)
def node():
    with pytest.MonkeyPatch.context() as patch, tempfile.TemporaryDirectory(prefix="zm") as runtime:
        patch.setenv("XDG_RUNTIME_DIR", runtime)
        patch.delenv("ZMESH_NODE", raising=False)
        subprocess.run([ZMESH, "up", "--num-cpus", "3"], check=True, capture_output=True, timeout=60)
        yield
        subprocess.run([ZMESH, "down"], check=True, capture_output=True, timeout=60)


@pytest.fixture
def run(tmp_path):
    package = tmp_path / "site-packages/tool"
    package.mkdir(parents=True)
    for name, text in TOOL.items():
        (package / name).write_text(text)

    def run(program, *prefix, **variables):
        (tmp_path / "main.py").write_text(PRELUDE + textwrap.dedent(program))
        variables = os.environ | {"PYTHONPATH": str(package.parent)} | variables
        command = [*prefix, sys.executable, "main.py"]
        return subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, timeout=120)

    return run


def last_line_of(run, program):
    original, launched = run(program), run(program, ZMESH, "launch")
    assert (original.returncode, launched.returncode) == (0, 0), original.stderr + launched.stderr
    assert launched.stdout == original.stdout != ""
    line, *others = launched.stderr.splitlines()
    assert not others, launched.stderr
    return line


def cases(names, quick):
    return [name if name in quick else pytest.param(name, marks=pytest.mark.slow) for name in names]


@pytest.mark.parametrize("name", cases(IN_THE_MESH, ("pools", "installed globals", "joblib and tqdm")))
def test_calls_run_in_the_mesh(run, name):
    calls, program = IN_THE_MESH[name]
    assert last_line_of(run, program) == f"zmesh: {calls} call{'s' * (calls != 1)} went to 1 host"


@pytest.mark.parametrize("reason", cases(LOCAL, ("shared memory", "cannot travel", "`rate` has changed")))
def test_a_pool_that_needs_this_machine_stays_here(run, reason):
    line = last_line_of(run, "mp.set_start_method('fork')\n" + textwrap.dedent(LOCAL[reason]))
    assert "stayed local, because" in line
    assert reason in line


AT_THE_TOP = {  # {a part of the reason: what the top of the script does, and what its calls do}
    "would repeat open('log')": ("open('log', 'w').close()", "with open('log', 'a') as log: log.write('x')"),
    "would repeat open('trace')": ("open('trace', 'a').write('x')", "pass"),
    "would repeat os.system": ("os.system(': > log')", "with open('log', 'a') as log: log.write('x')"),
    "each worker would write": (
        "import ctypes; ctypes.CDLL(None).creat(b'log', 0o600)",
        "with open('log', 'a') as log: log.write('x')",
    ),
    "another value of `__main__.NOISE`": ("NOISE = os.urandom(2_000_000)", "return hash(NOISE)"),
    "create a lock": ("import own", "return own.count()"),
    "another value of `drawn.ORDER`": ("import drawn", "return drawn.ORDER[1]"),
    "cannot import the script again": ("assert 'ZMESH_LAUNCH' in os.environ or 'zmesh' not in sys.modules", "pass"),
}


@pytest.mark.parametrize("reason", cases(AT_THE_TOP, ("would repeat open('log')",)))
def test_a_pool_stays_here_if_importing_the_script_again_would_matter(run, tmp_path, reason):
    top, call = AT_THE_TOP[reason]
    (tmp_path / "own.py").write_text("import multiprocessing\nlock = multiprocessing.Lock()\ndef count(): return 1")
    (tmp_path / "drawn.py").write_text("import os, threading\nORDER = threading.Lock(), os.urandom(9)")
    program = f"""
        {top}
        def work(_):
            {call}
        if __name__ == "__main__":
            with Pool(2, maxtasksperchild=1) as pool:
                print(len(set(pool.map(work, range(4), 1))), os.path.exists("log") and open("log").read())
        """
    line = last_line_of(run, program)
    assert line.startswith("zmesh: 0 calls")
    assert reason in line


@pytest.mark.slow
@pytest.mark.parametrize("top", ["shutil.rmtree('out', ignore_errors=True)", "open('log', 'w').close()"])
def test_a_forked_pool_stays_here_if_importing_a_module_again_would_matter(run, tmp_path, top):
    source = (
        f"import os, shutil\n{top}\nos.makedirs('out', exist_ok=True)\ndef work(n): open(f'out/{{n}}', 'w').close()"
    )
    (tmp_path / "own.py").write_text(source)
    program = """
        import own
        with mp.get_context("fork").Pool(2, maxtasksperchild=1) as pool:
            pool.map(own.work, range(4), 1)
        print(sorted(os.listdir("out")))
        """
    assert "each worker would repeat" in last_line_of(run, program)


@pytest.mark.slow
def test_a_pool_stays_here_if_compiled_code_truncates_a_shared_file(run, tmp_path_factory):
    shared = tmp_path_factory.mktemp("shared")
    program = f"""
        import ctypes
        ctypes.CDLL(None).creat(b"{shared}/a/b/log", 0o600)
        if __name__ == "__main__":
            with Pool(2) as pool:
                pool.map(square, [2])
        """
    (shared / "a/b").mkdir(parents=True)
    for number in range(11_000):
        (shared / str(number)).touch()
    assert f"each worker would write {shared}/a/b/log" in run(program, ZMESH, "launch", ZMESH_SHARE=str(shared)).stderr


@pytest.mark.slow
@pytest.mark.parametrize("name", ["log", ".log"])
def test_the_trial_of_a_module_does_not_let_compiled_code_empty_the_programs_file(run, tmp_path, name):
    (tmp_path / "own.py").write_text(f"import ctypes\nctypes.CDLL(None).creat(b'{name}', 0o600)\ndef work(n): return n")
    program = f"""
        os.environ["TMPDIR"] = os.getcwd()
        os.environ["ZMESH_STATELESS"] = "ctypes"
        import own
        with open("{name}", "w") as log:
            log.write("kept")
        del log
        with mp.get_context("fork").Pool(2) as pool:
            print(pool.map(own.work, range(2)), open("{name}").read())
        """
    assert "each worker would write" in last_line_of(run, program)


@pytest.mark.slow
def test_a_later_function_gets_the_originals_value_of_a_random_global(run):
    program = """
        NOISE = os.urandom(9)
        def noise(_):
            return NOISE
        if __name__ == "__main__":
            with Pool(2, maxtasksperchild=1) as pool:
                print(pool.map(square, [2]), len(set(pool.map(noise, range(3), 1))))
        """
    assert last_line_of(run, program).startswith("zmesh: 4 calls")


@pytest.mark.slow
def test_a_pool_stays_here_once_the_script_has_been_edited(run):
    program = """
        if __name__ == "__main__":
            for _ in range(2):
                with Pool(2) as pool:
                    print(pool.map(square, [3]))
                source = open(__file__).read()
                open(__file__, "w").write(source.replace("x * x", "x + x"))
        """
    assert last_line_of(run, program).endswith("has changed since the program began")


@pytest.mark.slow
def test_a_later_worker_does_not_run_a_command_that_the_first_has_skipped(run, tmp_path):
    program = """
        if os.path.exists("result"):
            os.system("rm result")
        def work(_):
            open("result", "w").close()
        if __name__ == "__main__":
            with Pool(2, maxtasksperchild=1) as pool:
                pool.map(work, range(4), 1)
        """
    assert "each worker would repeat os.system" in run(program, ZMESH, "launch").stderr
    assert (tmp_path / "result").exists()


@pytest.mark.slow
def test_a_compiled_package_keeps_a_forked_pool_here_unless_it_is_named(run):
    program = """
        import mmh3
        with mp.get_context("fork").Pool(2) as pool:
            print(pool.apply(square, [2]))
        """
    pytest.importorskip("mmh3")
    assert last_line_of(run, program).endswith("set ZMESH_STATELESS=mmh3")
    assert run(program, ZMESH, "launch", ZMESH_STATELESS="mmh3").stderr == "zmesh: 1 call went to 1 host\n"


@pytest.mark.slow
@pytest.mark.parametrize("source", ["__main__", "noise"])
def test_spawned_workers_keep_their_own_generators(run, tmp_path, source):
    code = "import random\ngenerator = random.Random()\ndef draw(_):\n    return generator.random()\n"
    (tmp_path / "noise.py").write_text(code)
    program = """
        if __name__ == "__main__":
            with mp.get_context("spawn").Pool(2, maxtasksperchild=1) as pool:
                print(len(set(pool.map(draw, range(3), 1))))
        """
    line = last_line_of(run, (code if source == "__main__" else "from noise import draw") + textwrap.dedent(program))
    assert line == "zmesh: 3 calls went to 1 host"


TOP = """
import decimal, enum, functools, logging, random, types, warnings, numpy
from tool import settings, work
settings.FACTOR = 3
log, LIMIT, TABLE, shift = logging.getLogger(__name__), 1, {"a": numpy.arange(3)}, None
scale, VIEW = lambda x: x, types.MappingProxyType({"a": 1})
class Config:
    size = 1
class Kind(enum.Enum):
    ONE = 1
@functools.cache
def cached():
    return LIMIT
def start(value):
    global shift
    shift = value
def of_script(_):
    log.debug("")
    return cached(), TABLE["a"].sum(), Config.size, Kind.ONE.value, shift, scale(1), VIEW["a"]
def with_default(_):
    try:
        return factor
    except NameError:
        return 1
def of_instance(config):
    return config.size
def of_settings(_):
    with warnings.catch_warnings(record=True) as caught:
        warnings.warn("shown")
    return len(caught), decimal.getcontext().prec, numpy.geterr()["divide"]
def draw(_):
    return numpy.random.rand(), random.random() == random.Random(1).random()
numpy.random.seed(1), random.seed(1)
"""
UNDER_THE_GUARD = {  # {name: (what the program does there, the call)}
    "nothing": ("pass", "of_script, 0"),
    "the initializer": ("start(2)", "of_script, 0"),
    "a global": ("LIMIT = 2", "of_script, 0"),
    "a new global": ("factor = 2", "with_default, 0"),
    "a lambda": ("scale = lambda x: 2 * x", "of_script, 0"),
    "a view": ("VIEW = types.MappingProxyType({'a': 2})", "of_script, 0"),
    "an array": ("TABLE['a'][0] = 9", "of_script, 0"),
    "a class": ("Config.size = 2", "of_instance, Config()"),
    "a package": ("settings.Limits.top = 100; settings.HANDLE = 1", "work.work, 1"),
    "a package again": ("settings.FACTOR = 4", "work.work, 1"),
    "a container of a package": ("settings.TABLE['add'][0] = 4", "work.work, 1"),
    "a module": ("import own; own.VALUE = 2", "own.value, 0"),
    "settings": (
        "warnings.simplefilter('error'); decimal.getcontext().prec = 5; numpy.seterr(all='raise')",
        "of_settings, 0",
    ),
    "seeds": ("numpy.random.seed(2); random.seed(2)", "draw, 0"),
}


@pytest.mark.parametrize("method", cases(["forkserver", "spawn"], ("forkserver",)))
@pytest.mark.parametrize("name", cases(UNDER_THE_GUARD, ("a global", "seeds")))
def test_workers_that_import_the_script_do_not_see_what_the_program_has_done(run, tmp_path, name, method):
    change, call = UNDER_THE_GUARD[name]
    (tmp_path / "own.py").write_text("VALUE = 1\ndef value(_):\n    return VALUE")
    program = f"""
        if __name__ == "__main__":
            {change}
            with ProcessPoolExecutor(2, mp.get_context("{method}"), start, [5]) as executor:
                print(executor.submit({call}).result())
        """
    assert last_line_of(run, TOP + textwrap.dedent(program)) == "zmesh: 1 call went to 1 host"


LOGGING = {  # {name: (what the top of the script, its main guard, the initializer and a call do)}
    "a level under the guard": ("to('a')", "logging.root.setLevel('DEBUG')", "", ""),
    "the initializer": ("", "to('a', 'WARNING')", "to('b')", ""),
    "a call": ("", "to('a', 'WARNING')", "", "to('b')"),
    "a record at the top": ("to('a'); log.info('top')", "", "", ""),
    "only the guard": ("", "to('a')", "", ""),
    "only the initializer": ("", "", "to('b')", ""),
    "replaced in the initializer": ("to('a')", "", "to('b', 'DEBUG', force=True)", ""),
    "replaced under the guard": ("to('a')", "to('b', force=True)", "", ""),
    "added under the guard": ("log.addHandler(logging.FileHandler('a.log')); log.setLevel('INFO')", "to('b')", "", ""),
}


@pytest.mark.parametrize("method", cases(["forkserver", "fork"], ("forkserver",)))
@pytest.mark.parametrize("name", cases(LOGGING, ("the initializer",)))
def test_workers_log_to_where_the_originals_do(run, name, method):
    top, guard, initializer, call = LOGGING[name]
    program = f"""
        import logging, pathlib
        log = logging.getLogger(__name__)
        def to(name, level="INFO", **options):
            logging.basicConfig(filename=f"{{name}}.log", level=level, format="%(message)s", **options)
        def start():
            {initializer or "pass"}
        def work(x):
            {call}
            log.info("info %d", x), log.debug("debug %d", x)
        {top}
        if __name__ == "__main__":
            {guard}
            with ProcessPoolExecutor(2, mp.get_context("{method}"), start) as executor:
                list(executor.map(work, range(2)))
                logging.getLogger("later").setLevel("ERROR")
                list(executor.map(work, range(2, 4)))
            for path in sorted(pathlib.Path().glob("*.log")):
                print(path, sorted(path.read_text().splitlines()))
                path.unlink()
        """
    assert "4 calls went" in last_line_of(run, program)


@pytest.mark.slow
def test_local_workers_keep_their_numbers(run):
    program = """
        open("log", "w").close()
        def number():
            return mp.current_process()._identity[0] <= 2
        if __name__ == "__main__":
            with Pool(2) as pool:
                print(pool.apply(number))
        """
    assert "stayed local" in last_line_of(run, program)


def test_the_trial_of_the_script_takes_no_workers_number(run):
    program = """
        import time
        def work(_):
            time.sleep(0.2)
            return mp.current_process()._identity[0] <= 2
        if __name__ == "__main__":
            with Pool(2) as pool:
                print(set(pool.map(work, range(10), 1)))
        """
    assert last_line_of(run, program) == "zmesh: 10 calls went to 1 host"


@pytest.mark.parametrize(("step", "outcome"), [("cache_info", "stayed local"), ("cache_clear", "1 call went")])
def test_a_forked_pool_stays_here_while_a_module_has_cached_results(run, tmp_path, step, outcome):
    module = "import functools\n@functools.lru_cache\ndef table(): return {}\ndef size(): return len(table())"
    (tmp_path / "cached.py").write_text(module)
    program = f"""
        import cached
        cached.table()["key"] = 1
        cached.table.{step}()
        with mp.get_context("fork").Pool(2) as pool:
            print(pool.apply(cached.size))
        """
    assert outcome in last_line_of(run, program)


def test_workers_count_as_many_cpus_as_the_program(run):
    program = """
        def counts():
            return mp.cpu_count(), os.cpu_count()
        if __name__ == "__main__":
            with Pool(2) as pool:
                assert pool.apply(counts) == counts()
                print(counts())
        """
    assert run(program, ZMESH, "launch", PYTHON_CPU_COUNT="77").stdout == "(3, 77)\n"


@pytest.mark.slow
def test_scipy_follows_scikit_learn(run):
    program = """
        from scipy.optimize import differential_evolution, rosen
        from sklearn.datasets import load_iris
        from sklearn.model_selection import cross_val_score
        from sklearn.tree import DecisionTreeClassifier
        if __name__ == "__main__":
            print(cross_val_score(DecisionTreeClassifier(random_state=1), *load_iris(return_X_y=True), n_jobs=2))
            options = {"maxiter": 2, "popsize": 3, "rng": 1, "updating": "deferred", "polish": False}
            print(differential_evolution(rosen, [(0, 2)] * 2, workers=2, **options).x)
        """
    assert last_line_of(run, program).endswith("calls went to 1 host")


def test_workers_keep_the_thread_count_and_a_gpu_keeps_a_pool_here(run):
    program = """
        if __name__ == "__main__":
            with Pool(2) as pool:
                print(pool.map(os.getenv, ["OMP_NUM_THREADS", "CUDA_VISIBLE_DEVICES"]))
        """
    done = run(program, ZMESH, "launch", OMP_NUM_THREADS="2", CUDA_VISIBLE_DEVICES="")
    assert (done.stdout, done.stderr) == ("['2', '']\n", "zmesh: 2 calls went to 1 host\n")
    done = run(program, ZMESH, "launch", OMP_NUM_THREADS="2", CUDA_VISIBLE_DEVICES="0")
    assert (done.stdout, "would lack the program's GPU" in done.stderr) == ("['2', '0']\n", True)


WORK = """
import pathlib, signal, time
def work(number, seconds=100):
    try:
        pathlib.Path(f"started{number}").touch()
        time.sleep(seconds)
    finally:
        pathlib.Path(f"saved{number}").touch()
    return "whole"
def work_in_part(number, seconds=100):
    try:
        return work(number, seconds)
    except KeyboardInterrupt:
        return "part"
def collect(pool, seconds):
    results = pool.starmap_async(work_in_part, [(0, seconds), (1, seconds)], 1)
    try:
        time.sleep(100)
    except KeyboardInterrupt:
        print(results.get())
stops = []
def stop(*_):
    stops.append(True)
def work_until_stopped(number):
    pathlib.Path(f"started{number}").touch()
    while not stops:
        time.sleep(0.05)
    pathlib.Path(f"saved{number}").touch()
def with_handler():
    signal.signal(signal.SIGINT, stop)
    print(mp.get_context("fork").Pool(2).map(work_until_stopped, range(2), 1))
def with_joblib():
    import joblib
    signal.signal(signal.SIGINT, lambda *_: None)
    print(joblib.Parallel(2)(joblib.delayed(work_in_part)(number) for number in range(2)))
def with_dask():
    import dask
    try:
        dask.compute(*map(dask.delayed(work), range(2)), scheduler="processes")
    except KeyboardInterrupt:
        while len(list(pathlib.Path().glob("saved?"))) < 2:
            time.sleep(0.05)
if __name__ == "__main__":
"""
INTERRUPTED = {  # {name: (what sends the signal, the end of the program, its output, its exit code)}
    "partial results": (os.killpg, "collect(Pool(2), 100)", "['part', 'part']\n", 0),
    "with": (os.killpg, "with ProcessPoolExecutor(2) as pool: list(pool.map(work, range(2)))", "", -signal.SIGINT),
    "at exit": (os.killpg, "list(ProcessPoolExecutor(2).map(work, range(2)))", "", -signal.SIGINT),
    "own handler": (os.killpg, "with_handler()", "[None, None]\n", 0),
    "joblib": (os.killpg, "with_joblib()", "['part', 'part']\n", 0),
    "dask": (os.killpg, "with_dask()", "", 0),
    "only the program": (os.kill, "collect(Pool(2), 3)", "['whole', 'whole']\n", 0),
    "ignored": (os.killpg, "collect(Pool(2, signal.signal, [2, signal.SIG_IGN]), 3)", "['whole', 'whole']\n", 0),
}


@pytest.mark.parametrize("name", cases(INTERRUPTED, ("partial results",)))
def test_ctrl_c_reaches_the_calls_that_it_would_without_the_launcher(tmp_path, name):
    send, end, *expected = INTERRUPTED[name]
    (tmp_path / "main.py").write_text(f"{PRELUDE}{WORK}    {end}")
    command = ["env", "--default-signal=INT"] * (sys.platform == "linux") + [ZMESH, "launch", sys.executable, "main.py"]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(command, cwd=tmp_path, text=True, process_group=0, **pipes) as process:
        try:
            until(lambda: len(list(tmp_path.glob("started?"))) == 2)
            send(process.pid, signal.SIGINT)
            output, errors = process.communicate(timeout=60)
        finally:
            process.kill()
    assert [output, process.returncode] == expected, errors
    assert len(list(tmp_path.glob("saved?"))) == 2
    hosts = "0 hosts" if name == "dask" else "1 host"  # those of a graph are known only when it has finished
    assert errors.endswith(f"zmesh: 2 calls went to {hosts}\n")


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_a_process_counts_as_many_cpus_as_its_parent(run, method):
    program = f"""
        AT_IMPORT = mp.cpu_count()
        def show():
            print(AT_IMPORT, mp.cpu_count())
        if __name__ == "__main__":
            mp.get_context("{method}").Process(target=show).start()
        """
    assert run(program, ZMESH, "launch").stdout == "3 3\n"


@pytest.mark.slow
def test_a_large_global_is_not_compared_for_each_call(run):
    program = """
        import time
        table = dict.fromkeys(range(1_000_000), 1)
        def look_up(key):
            return table[key]
        if __name__ == "__main__":
            with ProcessPoolExecutor(2) as executor:
                started_s = time.thread_time()
                print(sum(executor.map(look_up, range(1000))), time.thread_time() - started_s < 5)
        """
    assert last_line_of(run, program) == "zmesh: 1,000 calls went to 1 host"


@pytest.mark.slow
def test_the_items_of_any_iterable_are_checked(run):
    program = """
        from multiprocessing.connection import Connection
        if __name__ == "__main__":
            ours, theirs = mp.Pipe()
            with Pool(2) as pool:
                pool.starmap(Connection.send, {theirs: 1}.items())
                print(ours.recv())
            with Pool(2) as pool:
                print(list(pool.imap(bool, iter([theirs]))))
        """
    done = run(program, ZMESH, "launch")
    assert (done.returncode, done.stdout) == (1, "1\n")
    assert "Pass the items as a list" in done.stderr


def test_a_new_file_in_tmp_is_found_with_another_temporary_directory(monkeypatch, tmp_path):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))  # as on macOS
    monkeypatch.setattr(routes, "_has_other_hosts", lambda: True)
    monkeypatch.setattr(routes.internal, "is_shared", lambda path: False)
    with pytest.raises(routes.StaysLocal, match="each host has its own"):
        routes.Route("a Pool").check(f"/tmp/{os.urandom(8).hex()}")


def test_pools_fill_the_mesh_and_workers_are_unchanged(run):
    program = """
        import subprocess
        def inspect(_):
            code = "import sys; print('zmesh' in sys.modules)"
            return hasattr(mp.cpu_count, "__wrapped__"), subprocess.check_output([sys.executable, "-c", code])
        if __name__ == "__main__":
            with Pool() as pool:
                print(mp.cpu_count(), pool._processes, os.cpu_count(), pool.apply(inspect, [0]))
        """
    done = run(program, ZMESH, "launch", "sh", "-c", '"$@"; true', "sh")
    assert done.stdout == f"3 3 {os.cpu_count()} (False, b'False\\n')\n"
    assert done.stderr == "zmesh: 1 call went to 1 host\n"


def test_without_a_mesh_everything_stays_local(run):
    program = "if __name__ == '__main__': print(mp.cpu_count(), Pool(2).map(square, [2]), mp.Manager().list([1]))"
    with tempfile.TemporaryDirectory(prefix="zm") as runtime:
        done = run(program, ZMESH, "launch", XDG_RUNTIME_DIR=runtime)
    assert done.stdout == f"{os.cpu_count()} [4] [1]\n"
    assert "a Pool stayed local, because no mesh is running" in done.stderr


def test_a_program_without_pools_is_left_alone(run, tmp_path):
    (tmp_path / "site-packages/sitecustomize.py").write_text("own = 1")
    program = """
        import sitecustomize, tool.odd
        print(sitecustomize.own, [name for name in sys.modules if name.startswith("zmesh._runtime")])
        sys.exit(7)
        """
    done = run(program, ZMESH, "launch")
    assert (done.returncode, done.stdout) == (7, "1 []\n")
    assert done.stderr == "zmesh: 0 calls went to 0 hosts; this process used no pool that zmesh knows\n"
    assert run("os.kill(os.getpid(), 15)", ZMESH, "launch").returncode == -signal.SIGTERM


@pytest.mark.slow
def test_dask_leaves_its_threads_unless_they_share_state(run):
    program = """
        import dask, dask.array, dask.bag
        seen = []
        def note(x):
            seen.append(x)
        if __name__ == "__main__":
            print(dask.array.arange(10, chunks=5).sum().compute(), dask.delayed(square)(3).compute())
            print(dask.bag.range(4, 2).map(square).compute(), dask.delayed(note)(1).compute(), seen)
            print(dask.delayed(os.getpid)().compute(scheduler="threads") == os.getpid())
            from tool import settings, work
            settings.FACTOR = 3
            print(dask.delayed(work.work)(2).compute())
        """
    line = last_line_of(run, program)
    assert "1 host; a dask graph stayed local, because its threads share the variable `seen`" in line
    assert line.endswith("`tool.settings.FACTOR`")


@pytest.mark.slow
def test_tasks_see_the_configuration_of_dask(run):
    program = """
        import dask
        def setting():
            return dask.config.get("own.rate", None), dask.config.get("array.chunk-size")
        with dask.config.set({"own.rate": 3, "array.chunk-size": "1MiB"}):
            print(dask.delayed(setting)().compute())
        print(dask.delayed(setting)().compute())
        """
    assert last_line_of(run, program) == "zmesh: 2 calls went to 1 host"


@pytest.mark.slow
def test_a_task_that_modifies_its_argument_has_the_originals_effect_or_raises(run):
    program = """
        import dask, dask.array, numpy
        def increment(chunk):
            chunk += 1
            return chunk
        persisted = dask.array.zeros(4, chunks=2).map_blocks(square).persist()
        for array in dask.array.from_array(numpy.zeros(4), 2), persisted:
            print([array.map_blocks(increment).sum().compute() for _ in range(2)], array.compute())
        """
    assert "a function modifies its chunk" in last_line_of(run, program)
    program = """
        import dask
        def new():
            return []
        def add(items):
            items.append(1)
        def count(items, _):
            return len(items)
        print(dask.delayed(add)(dask.delayed(new)()).compute())
        items = dask.delayed(new)()
        print(dask.delayed(count)(items, dask.delayed(add)(items)).compute())
        """
    assert run(program).stdout == "None\n1\n"
    done = run(program, ZMESH, "launch")
    assert (done.returncode, done.stdout) == (1, "None\n")
    assert "modifies a value that others use" in done.stderr


@pytest.mark.slow
def test_delayed_calls_stay_in_threads_if_they_could_notice(run):
    program = """
        import dask, dask.array, decimal, numpy
        def fill(array, index):
            array[index] = 1
        def third():
            return decimal.Decimal(1) / 3
        out, seen, counts = numpy.zeros(2), [], {}
        dask.delayed(fill)(out, 0).compute()
        dask.delayed(fill)(dask.delayed(out), 1).compute()
        dask.delayed(seen.append)(1).compute()
        dask.delayed(counts, traverse=False).update(a=1).compute()
        print(out, seen, counts)
        with decimal.localcontext(prec=5):
            print(dask.delayed(third)().compute())
        with numpy.errstate(divide="raise"):
            try:
                (1 / dask.array.zeros(2)).compute()
            except FloatingPointError as error:
                print(error)
        """
    assert last_line_of(run, program).startswith("zmesh: 0 calls")
    program = """
        import dask, dask.array, numpy
        array = dask.array.from_delayed(dask.delayed(numpy.ones)((2,)), (2,), float)
        print((array + dask.array.from_array(numpy.ones(2))).map_blocks(square).compute())
        print(dask.delayed(sum)([dask.delayed(square)(x) for x in range(3)]).compute())
        """
    assert last_line_of(run, program).endswith("calls went to 1 host")


@pytest.mark.slow
@pytest.mark.parametrize("setting", ["", "pandas.set_option('display.precision', 2)"])
def test_data_frames_leave_the_threads_unless_pandas_has_other_options(run, setting):
    pytest.importorskip("dask.dataframe")
    program = f"""
        import dask.dataframe, pandas
        {setting}
        frame = dask.dataframe.from_pandas(pandas.DataFrame({{"a": range(100), "b": [1, 2] * 50}}), npartitions=4)
        print(frame.groupby("b").a.sum().compute().tolist())
        print(frame.map_partitions(lambda part: part.a + 1).sum().compute())
        """
    assert ("stayed local" in last_line_of(run, program)) is bool(setting)
