"""On a machine without a mesh, a pool forks its workers, unless that would make a right program wrong."""

import os
import signal
import subprocess
import sys
import textwrap

import pytest

from tests.processes import family, gone
from tests.until import until
from zmesh._system import IS_LINUX

pytestmark = pytest.mark.skipif(not IS_LINUX, reason="pools fork only on Linux")

HEADER = """
import os, signal, sys, time
from concurrent.futures.process import BrokenProcessPool
from zmesh import Executor
from zmesh.util.multiprocessing import Pool

def has_forked():
    return "zmesh._runtime.session.session" not in sys.modules

def wait_for(name):
    while not os.path.exists(name):
        time.sleep(0.005)

def touch(name):
    open(name, "w").close()

def raised(call, *args):
    try:
        call(*args)
    except BaseException as error:
        return error
"""


@pytest.fixture
def start(tmp_path):
    def start(script, **modules):
        for name, text in (modules | {"script": HEADER + textwrap.dedent(script)}).items():
            (tmp_path / f"{name}.py").write_text(text)
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
        environment = {name: value for name, value in os.environ.items() if name != "PYTHONUNBUFFERED"}
        command = [sys.executable, "-W", "error", "script.py"]
        return subprocess.Popen(command, cwd=tmp_path, env=environment, start_new_session=True, **pipes)

    return start


@pytest.fixture
def run(start):
    def run(script, *, forks=True, **modules):
        with start(textwrap.dedent(script) + f"\nassert has_forked() is {forks}", **modules) as program:
            try:
                output, errors = program.communicate(timeout=120)
            finally:
                program.kill()
        assert (program.returncode, errors) == (0, "")
        return output

    return run


def test_a_pool_loads_neither_the_network_nor_cloudpickle(run):
    run("""
        from zmesh.util.multiprocessing import cpu_count, get_context
        with get_context("fork").Pool(cpu_count()) as pool, Executor() as executor:
            assert pool.map(lambda x: -x, range(99)) == list(executor.map(lambda x: -x, range(99)))
        assert not {"zmq", "msgpack", "cloudpickle", "numpy"} & set(sys.modules)
    """)


@pytest.mark.parametrize("package", ["numpy.linalg", "pandas", "scipy.stats", "sklearn.ensemble", "torch", "tqdm"])
def test_importing_a_common_package_does_not_prevent_the_fork(run, package):
    pytest.importorskip(package.partition(".")[0])
    run(f"""
        import {package}
        if "tqdm" in sys.modules:
            list(sys.modules["tqdm"].tqdm([1], file=sys.stdout))
        for _ in range(2):
            with Pool(2) as pool:
                assert pool.apply(lambda: {package!r} in sys.modules)
    """)


def test_globals_and_closures_are_not_pickled_for_one_map(run):
    run("""
        class Counted:
            def __reduce__(self):
                raise SystemExit("pickled")
        table = Counted()
        def main():
            own = Counted()
            with Pool(2) as pool:
                return pool.map(lambda _: (type(table).__name__, type(own)), range(50))
        assert main() == [("Counted", Counted)] * 50
    """)


HAZARDS = {
    "a thread": "import threading; threading.Thread(target=time.sleep, args=[99], daemon=True).start()",
    "a native thread": "import ctypes; c = ctypes.CDLL(None)\n"
    "c.pthread_create(ctypes.byref(ctypes.c_long()), 0, c.pause, 0)",
    "a database": "import sqlite3; db = sqlite3.connect('db'); db.execute('create table t (a)')",
    "a connection": "import socket; a, b = socket.socketpair()\n"
    "import atexit; atexit.register(a.close); atexit.register(b.close)",
    "a pipe": "ends = os.pipe()",
    "redirected output": "import io; sys.stdout = io.StringIO()",
    "a remote function": "import zmesh; zmesh.remote(lambda: 1)",
}


@pytest.mark.parametrize("hazard", HAZARDS)
def test_a_program_that_cannot_be_forked_gets_actors(run, hazard):
    script = f"{HAZARDS[hazard]}\nwith Pool(1) as pool: assert pool.map(abs, [-1]) == [1]\n"
    run(script + "if 'db' in dir(): db.close()", forks=False)


def test_a_pool_goes_on_with_actors_once_it_gets_refs(run):
    script = """
        import zmesh
        with Executor(2) as executor, Executor(2) as two, Pool(2) as pool, Pool(1, abs, [0]) as unused:
            waiting = two.submit(wait_for, "stop")
            for _ in range(2):
                executor.submit(lambda: time.sleep(0.3) or touch("first"))
            assert pool.apply(abs, [-1]) == 1 and has_forked()
            assert list(pool.imap(abs, (zmesh.put(-n) if n else 0 for n in range(3)))) == [0, 1, 2]
            assert executor.submit(os.path.exists, zmesh.put("first")).result()
            assert two.submit(touch, "stop").result() is waiting.result() is None
            assert unused.apply(abs, [zmesh.put(-1)]) == 1
    """
    run(script, forks=False)


@pytest.mark.parametrize("arguments", ["1", "2, initializer=seen.append, initargs=[0]"])
def test_a_pool_keeps_workers_with_state_when_the_program_begins_to_use_the_mesh(run, arguments):
    script = f"""
        import zmesh
        seen = []
        def count(_=None):
            seen.append(0)
            return os.getpid(), len(seen)
        with Pool({arguments}) as pool:
            counts = [pool.apply(count)]
            ref = zmesh.put(1)
            class Later: ...
            def later(*_):
                return Later()
            def connects():
                return zmesh.cluster_resources()
            for call in (pool.apply, abs, [ref]), (pool.apply, later), (pool.map, later, [1]), (pool.apply, connects):
                assert "call zmesh.init() before" in str(raised(*call)), raised(*call)
            counts += [*pool.imap(count, range(9)), *pool.map(count, range(9))]
        assert len({{pid for pid, _ in counts}}) <= pool.size and len(set(counts)) == 19
        assert any(pid == counts[0][0] for pid, _ in counts[1:])
    """
    run(script, forks=False)


def test_a_worker_that_returns_a_ref_names_the_remedy(run):
    run("""
        def store():
            import zmesh
            return zmesh.put(1)
        def compute():
            import zmesh
            return zmesh.get(zmesh.remote(abs).remote(-1))
        with Pool(1) as pool:
            assert pool.apply(compute) == 1
            assert "call zmesh.init() before" in str(raised(pool.apply, store))
    """)


def test_modules_are_inherited_when_the_pool_is_created_and_reloaded_with_the_program(run):
    script = """
        import importlib, config
        config.RATE = 2
        with Pool(1) as pool:
            config.RATE = 3
            assert pool.apply(config.read) == 2
            with open("config.py", "a") as file:
                file.write("\\nRATE = 40")
            importlib.reload(config)
            assert pool.apply(config.read) == 40
            os.mkdir("more"), touch("more/later.py"), sys.path.append("more"), importlib.invalidate_caches()
            import later, xml.dom.minidom
            assert pool.apply(lambda: (later.__name__, xml.dom.minidom.__name__)) == ("later", "xml.dom.minidom")
    """
    run(script, config="RATE = 1\ndef read(): return RATE")


def test_values_keep_their_classes_and_sentinels(run):
    run("""
        import dataclasses, enum, numpy, typing
        MISSING = object()
        class Kind(enum.Enum):
            A = 1
        class Odd(Exception):
            def __init__(self, code, *, why):
                super().__init__(f"{code}: {why}")
                self.code = code
        def fail():
            raise Odd(3, why="so")
        def main():
            @dataclasses.dataclass
            class Early:
                x: int
            with Executor(2) as executor:
                echo = lambda value: executor.submit(lambda value: value, value).result()
                assert echo(MISSING) is MISSING and echo(Kind.A) is Kind.A and echo(Early(1)) == Early(1)
                @dataclasses.dataclass
                class Late:
                    x: typing.Any
                    def twice(self):
                        return 2 * self.x
                assert echo(Late(2)) == Late(2) and executor.submit(lambda late: late.twice(), Late(2)).result() == 4
                error = executor.submit(fail).exception()
                assert (type(error), error.code, str(error)) == (Odd, 3, "3: so") and "in fail" in str(error.__cause__)
                for size in 0, 1, 8191, 8192, 10_000_000:
                    array = numpy.arange(size, dtype=float)
                    for value in array, array[::2], array.reshape(-1, 1).T:
                        assert numpy.array_equal(back := echo(value), value) and back.flags.writeable
                    assert echo([bytes(size), array[:5].tolist()]) == [bytes(size), array[:5].tolist()]
        main()
    """)


def test_changes_are_found_behind_decorators_and_beside_locks(run):
    run(
        """
        import contextlib, functools, threading, types
        rate, guarded = 1, {"lock": threading.Lock(), "view": types.MappingProxyType(settings := {"rate": 1})}
        @contextlib.contextmanager
        def nothing():
            yield
        @nothing()
        def decorated(_):
            return rate
        @functools.singledispatch
        def dispatched(_):
            return rate
        @functools.cache
        def cached(_):
            return rate
        def viewed(_):
            return guarded["view"]["rate"]
        with Pool(1) as pool:
            for rate in 1, 1, 2, 3:
                assert [pool.apply(function, [rate]) for function in (decorated, dispatched, cached)] == [rate] * 3
            assert pool.apply(viewed, [0]) == pool.apply(viewed, [0]) == 1 and has_forked()
            settings["rate"] = 2
            assert "lock" in str(raised(pool.apply, viewed, [0]))
    """
    )


def test_a_new_value_at_the_address_of_a_deleted_one_counts_as_a_change(run):
    pytest.importorskip("pyarrow")
    run("""
        import pyarrow
        def helper(): return 1
        table = pyarrow.array([1])
        def read(): return helper(), table[0].as_py(), getattr(read, "extra", 1)
        with Executor(1) as executor:
            assert executor.submit(read).result() == (1, 1, 1)
            del helper
            def helper(): return 2
            del table
            table = pyarrow.array([2])
            assert executor.submit(read).result() == (2, 2, 1)
            read.extra = 2
            assert executor.submit(read).result() == (2, 2, 2)
    """)


def test_workers_keep_the_programs_alarm_and_their_initializers_values_and_end_their_thread_pools(run):
    run("""
        import gc, lzma, weakref
        from concurrent.futures import ThreadPoolExecutor
        class Data:
            pass
        def start(given):
            global data, threads
            data, threads = given, ThreadPoolExecutor(2)
        def work():
            signal.raise_signal(signal.SIGALRM)
            return threads.submit(lambda: type(data)).result(), type(other)
        signal.signal(signal.SIGALRM, lambda *_: None)
        data, other = Data(), Data()
        with lzma.open("out.xz", "wt") as out:
            out.write("header")
            with Executor(1, initializer=start, initargs=[data]) as executor:
                assert executor.submit(work).result() == (Data, Data)
                del data
                assert executor.submit(work).result() == (Data, Data)
        with lzma.open("out.xz", "rt") as file:
            assert file.read() == "header"
        other = weakref.ref(other)
        gc.collect()
        assert other() is None
    """)


def test_a_bad_value_fails_only_its_call(run):
    run("""
        import threading
        class Unloadable:
            def __reduce__(self):
                return int, ("x",)
        with Executor(1) as executor:
            assert len(list(executor.map(abs, range(3000)))) == 3000  # later calls are sent in batches
            calls = [(abs, -1), (id, threading.Lock()), (threading.Lock,), (id, Unloadable()), (Unloadable,)]
            calls += [(sys.exit, 3), (abs, -1)]
            errors = [future.exception() for future in [executor.submit(*call) for call in calls]]
        assert [type(error).__name__ for error in errors] == [
            "NoneType", "SerializationError", "SerializationError", "ValueError", "ValueError", "SystemExit", "NoneType"
        ], errors
        assert "args[0]" in str(errors[1])
    """)


def test_no_call_waits_behind_a_slow_one_or_runs_twice(run):
    run("""
        def record(number):
            with open("runs", "a") as file:
                print(number, file=file)
            return number
        def die():
            wait_for("die")
            os.kill(os.getpid(), signal.SIGKILL)
        with Executor(2) as executor:
            for turn, slow in enumerate([lambda: wait_for("go"), die]):
                assert len(list(executor.map(abs, range(3000)))) == 3000
                before = [executor.submit(record, n) for n in range(1000 * turn, 1000 * turn + 500)]
                stalled = executor.submit(slow)
                after = [executor.submit(record, n) for n in range(1000 * turn + 500, 1000 * turn + 1000)]
                assert [call.result() for call in before + after] == list(range(1000 * turn, 1000 * turn + 1000))
                touch("die" if turn else "go")
                assert "SIGKILL" in str(stalled.exception()) if turn else stalled.result() is None
            crash = executor.submit(os._exit, 7)
            after = [executor.submit(record, n) for n in range(2000, 2500)]
            assert "code 7" in str(crash.exception()) and all(call.result() for call in after)
        with open("runs") as file:
            assert sorted(map(int, file)) == list(range(2500))
    """)


def test_workers_are_initialized_once_and_replaced(run):
    run("""
        import random, numpy.random
        random.seed(0), numpy.random.seed(0)
        model = None
        def load(value):
            global model
            model = value
        def draw(_):
            return model, os.getpid(), random.random(), numpy.random.rand()
        with Pool(2, load, [5], maxtasksperchild=2) as pool:
            columns = zip(*pool.map(draw, range(12), 1))
            models, pids, *draws = map(set, columns)
            model = 6
            assert models == {5} == {pool.apply(draw, [0])[0]} and 6 <= len(pids) <= 7 and {*map(len, draws)} == {12}
        with Executor(1, initializer=int, initargs=["x"]) as executor:
            assert isinstance(executor.submit(abs, 1).exception(), BrokenProcessPool)
            assert "invalid literal" in str(raised(executor.submit, abs, 1))
    """)


def test_output_logs_and_open_files_have_every_line_once(run, tmp_path):
    output = run("""
        import atexit, logging
        records = []
        handler = logging.Handler()
        handler.emit = lambda record: records.append(record.getMessage())
        logging.basicConfig(level="INFO", handlers=[handler])
        atexit.register(print, "exit")
        with open("input", "w") as file:
            file.write("".join(f"{n}\\n" for n in range(50_000)))
        def work(line):
            if int(line) % 10_000 == 0:
                print("call"), out.write("call\\n"), logging.info("call %s", line.strip()), logging.debug("detail")
                source.seek(0)
        print("start")
        with open("out", "w") as out, open("input") as source:
            out.write("header\\n")
            with Pool(2) as pool:
                assert len(list(pool.imap(work, source, 100))) == 50_000
                logging.root.setLevel("DEBUG")
                pool.apply(work, ["0"])
        assert sorted(records) == ["call 0", *(f"call {n}" for n in range(0, 50_000, 10_000)), "detail"], records
    """)
    assert output == "start\n" + "call\n" * 6 + "exit\n"
    assert sorted((tmp_path / "out").read_text().split()) == ["call"] * 6 + ["header"]


@pytest.mark.parametrize(
    "pool", ["Pool(1).apply(work)", "Executor(1).submit(work)", "with Pool(1) as p: p.apply(work)"]
)
def test_workers_finish_their_threads_and_files_before_the_program_ends(run, tmp_path, pool):
    run(f"""
        import atexit, threading
        def work():
            global log
            log = open("log", "w")
            log.write("call ")
            atexit.register(log.write, "handler")
            threading.Timer(0.2, log.write, ["thread "]).start()
        {pool}
    """)
    assert (tmp_path / "log").read_text() == "call thread handler"


LARGE = """
table = {n: str(n) for n in range(300_000)}
def read(key):
    return table[key]
"""


def test_a_change_to_a_large_variable_is_seen_or_raises(run):
    run(
        LARGE
        + textwrap.dedent("""
        from zmesh.exceptions import SerializationError
        with Pool(1) as pool:
            for value in "0", "0", "new", "newer":
                table[0] = value
                assert pool.apply(read, [0]) == value
        with Pool(1) as pool:
            results = [pool.apply_async(read, [n]) for n in range(300)]
            for result in results:
                table[1] = result.get()
        def change_late():
            with Pool(1) as pool:
                for n in range(300):
                    if n == 299:
                        table[2] = "late"
                    value = pool.apply(read, [2])
            assert value == "late"
        error = raised(change_late)
        assert error is None or (type(error) is SerializationError and "`table` was changed" in str(error)), error
    """)
    )


@pytest.mark.parametrize("item", ["str(n)", "shared", "table", "range(n)", "nested"])
def test_a_change_is_found_in_a_table_with_shared_cyclic_or_other_parts(run, item):
    run(f"""
        table, shared, nested = [], "x" * 10_000_000, ()
        for _ in range(60):
            nested = nested, nested
        table += ["first", *({item} for n in range(2000)), 1]
        def last():
            return repr(table[-1])
        with Pool(1) as pool:
            for value in 1, 1.0, True:
                table[-1] = value
                assert pool.apply(last) == repr(value)
    """)


def test_looking_for_shared_memory_reads_no_attribute_of_a_variable(run):
    run("""
        class Settings(dict):
            def __getattr__(self, name):
                if name.startswith("__"):
                    raise AttributeError(name)
                return self.setdefault(name, 0)
        settings = Settings()
        def read():
            return dict(settings)
        with Pool(1) as pool:
            for step in range(3):
                settings["step"] = step
                assert pool.apply(read) == {"step": step}
    """)


def test_functions_with_any_constant_are_compared(run):
    run("""
        with Pool(1) as pool:
            for text in "x[:2]", "x[:1]", "-1", "-2", "1", "1.0", "...", "[1j for _ in x[::2]]", "x in {'a', b'b'}":
                exec(f"def function(x): return {text}")
                for _ in range(2):
                    assert repr(pool.apply(function, ["abc"])) == repr(function("abc"))
    """)


@pytest.mark.parametrize(("inner", "index"), [("grid[1:-1]", "[0]"), ("dict(views=[grid[1:]])", "['views'][0][0]")])
def test_arrays_that_have_changed_together_stay_views_of_each_other(run, inner, index):
    run(f"""
        import numpy
        grid = numpy.zeros(100_000)
        inner = {inner}
        def add():
            inner{index} += 1
            return grid[1], grid[2]
        with Pool(1) as pool:
            for step in range(3):
                grid[2] = step
                assert pool.apply(add) == (1, step)
            grid[0] = 7  # outside the view
            assert pool.apply(add) == (1, 2)
    """)


@pytest.mark.parametrize("item", ["Node()", "{}", "[]", "types.SimpleNamespace()", "numpy.zeros(2)"])
def test_variables_that_share_an_object_are_replaced_together(run, item):
    run(f"""
        import numpy, types
        class Node: pass
        first, rows = {item}, [[0], [1]]
        items, index, row = [first], {{"last": rows[1]}}, None
        def both(): return items[0] is first, len(items)
        def one(): return len(items)
        def chosen(): return rows[0] is row, rows[1] is index["last"]
        with Pool(1) as pool:
            for step in range(3):
                for function in both, one, both, chosen:
                    assert pool.apply(function) == function(), (step, function)
                items.append({item})
                row = rows[0]
                index[step] = step
    """)


def test_a_variable_that_shares_nothing_mutable_or_cannot_be_sent_stays_inherited(run):
    pytest.importorskip("pandas")
    run("""
        import enum, numpy, pandas, threading
        class Kind(enum.Enum):
            A = 1
        dtype, frame = numpy.dtype(float), pandas.DataFrame({"a": [1.0, 2.0]})
        table, guarded = [frame, numpy.zeros(2), Kind.A, "text"], [threading.Lock(), [1]]
        def read(): return id(table), id(guarded), len(changed), dtype
        changed = []
        with Pool(1) as pool:
            for value in frame[["a"]], numpy.ones(2), Kind.A, table[-1], guarded[1]:
                changed.append(value)
                assert pool.apply(read) == read()
    """)


def test_changes_are_found_through_a_metaclass(run):
    run("""
        class Meta(type):
            made = {}
            def __call__(cls):
                return cls.made.setdefault(cls, super().__call__())
            def read(cls):
                return rate, getattr(cls, "late", None)
        class Config(metaclass=Meta):
            value = 0
        rate, config = 0, Config()
        def read(): return Config.read(), Config().value, Config() is config
        def given(cls): return cls.read()
        with Pool(1) as pool:
            for rate in range(3):
                config.value = rate
                assert pool.apply(given, [Config]) == given(Config) and pool.apply(read) == read()
                Meta.late = rate
                assert pool.apply(read) == read()
    """)


def test_changes_are_found_behind_any_descriptor(run):
    run("""
        import enum, functools, numpy, types
        class inherited(property): pass
        class scaled(property):
            def __get__(self, instance, owner): return rate
        class Sub:
            value = inherited(lambda self: rate)
        class Own:
            value = scaled()
        class Dynamic:
            value = types.DynamicClassAttribute(lambda self: rate)
        class Partial:
            __call__ = functools.partialmethod(lambda self, _: rate, 0)
        class Dispatched:
            @functools.singledispatchmethod
            def __call__(self, _): return None
            @__call__.register
            def _(self, _: int): return rate
        class Kind(enum.Enum):
            A = 1
            @enum.property
            def scale(self): return rate
        rate, member, ufuncs = 0, Kind.A, [numpy.frompyfunc(lambda _: rate, 1, 1)]
        reads = "Sub().value", "Own.value", "Dynamic().value", "Partial()()", "Dispatched()(0)", "Kind.A.scale"
        for text in *reads, "member.scale", "ufuncs[0](0)":
            exec(f"def read(): return {text}")
            with Pool(1) as pool:
                for rate in range(3):
                    assert pool.apply(read) == read() == rate, text
    """)


def test_a_parametrized_model_keeps_its_class(run):
    pytest.importorskip("pydantic")
    run("""
        import pydantic
        class Box[T](pydantic.BaseModel):
            value: T
        def wrap(value): return Box[int](value=value)
        def is_text(box): return type(box) is Box[str]
        with Pool(1) as pool:
            assert [type(pool.apply(wrap, [1])) for _ in range(2)] == [Box[int]] * 2
            assert pool.apply(is_text, [Box[str](value="a")])
    """)


def test_enum_members_travel_by_name(run):
    run("""
        import enum
        class Config: pass
        class Kind(enum.Enum):
            A, B, C = object(), Config(), float("nan")
        class Mode(enum.Flag):
            R, W = 1, 2
        members = [Mode.R | Mode.W, Mode(0), Mode.R, *Kind]
        with Pool(1) as pool:
            assert pool.apply(list, [members]) == members
    """)


def test_later_views_of_shared_memory_are_shared_but_later_memory_is_refused(run):
    run("""
        import mmap, numpy
        table = numpy.frombuffer(mmap.mmap(-1, 48)).reshape(3, 2)
        def add():
            state["row"][1] += state["step"]
        with Pool(1, int) as pool:
            for step in range(3):
                state = {"row": table[step, ::-1], "step": step + 1}
                pool.apply(add)
            assert table.tolist() == [[1, 0], [2, 0], [3, 0]]
            state["row"] = numpy.frombuffer(mmap.mmap(-1, 16))
            assert "shared memory" in str(raised(pool.apply, add))
    """)


def test_a_table_whose_rows_are_no_longer_shared_has_changed(run):
    run("""
        table = ["first", *[[0]] * 2000]
        def is_shared():
            return table[1] is table[2]
        with Pool(1) as pool:
            assert pool.apply(is_shared)
            table[1] = [0]
            assert not pool.apply(is_shared)
    """)


SLEEPING = """
import os
def work(_):
    os.waitpid(os.posix_spawnp("sh", ["sh", "-c", "echo > started; exec sleep 600"], os.environ), 0)
with {}(2) as pool:
    list(pool.map(work, range(4)))
"""


@pytest.mark.parametrize("pool", ["Pool", "Executor"])
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_no_process_outlives_the_program(start, tmp_path, pool, number):
    with start(SLEEPING.format(pool)) as program:
        until((tmp_path / "started").exists)
        processes = family(program.pid)
        program.send_signal(number)
        _, errors = program.communicate(timeout=60)
    assert (program.returncode, errors.count("Traceback")) == (-number, number == signal.SIGINT), errors
    until(lambda: all(map(gone, processes)))


@pytest.mark.parametrize("first", ["pass", "import zmesh; zmesh.init('local', num_cpus=1)"])
@pytest.mark.parametrize("error", ["KeyboardInterrupt", "ValueError"])
def test_a_program_that_fails_does_not_wait_for_an_open_pool(start, first, error):
    with start(
        f"{first}\npool = Pool(1)\npool.apply(abs, [1])\npool.map_async(time.sleep, [600] * 9)\nraise {error}"
    ) as program:
        assert program.communicate(timeout=60)[1].endswith(f"{error}\n")


@pytest.mark.parametrize("first", ["pass", "import zmesh; zmesh.init('local', num_cpus=1)"])
@pytest.mark.parametrize("block", ["with Executor(2) as pool:", "for pool in [Executor(2)]:"])
def test_ctrl_c_lets_the_calls_of_an_executor_clean_up_but_not_go_on(start, tmp_path, first, block):
    script = f"""
{first}
import pathlib, zmesh._parallel.engines
zmesh._parallel.engines.CLEANUP_S = 3
def work(name):
    try:
        pathlib.Path(name).touch()
        time.sleep(600)
    except KeyboardInterrupt:
        pathlib.Path(name + " saved").touch()
        time.sleep(600 * (name == "stubborn"))
{block}
    list(pool.map(work, ["quick", "stubborn"]))
"""
    with start(script) as program:
        until(lambda: (tmp_path / "quick").exists() and (tmp_path / "stubborn").exists())
        program.send_signal(signal.SIGINT)
        assert program.communicate(timeout=60)[1].endswith("KeyboardInterrupt\n")
    assert len(list(tmp_path.glob("* saved"))) == 2


def test_a_call_may_refer_to_its_pool_but_not_use_it(run):
    run("""
        with Pool(1) as pool, Pool(1) as other:
            assert other.apply(abs, [-1]) == 1 and pool.apply(lambda own: own.size, [pool]) == 1
            assert "only in the process" in str(raised(pool.apply, lambda: other.apply(abs, [-1])))
    """)


def test_pools_leave_no_descriptor_or_process_and_survive_the_loss_of_their_template(run):
    run("""
        from zmesh import _system
        def nested(count):
            with Pool(2) as pool:
                return sum(pool.map(abs, range(count)))
        counts = []
        for _ in range(20):
            with Pool(2) as pool:
                assert pool.map(nested, [3, 4]) == [3, 6]
            pool.join()
            Executor(1).submit(abs, 1).result()
            counts.append((len(_system.open_descriptors()), len(_system.children_of(os.getpid()))))
        assert all(descriptors < 60 and children < 8 for descriptors, children in counts), counts
        with Executor(1) as executor:
            call = executor.submit(lambda: os.kill(os.getppid(), signal.SIGKILL) or time.sleep(600))
            assert isinstance(call.exception(), BrokenProcessPool)
    """)


def test_a_call_forks_the_workers_of_its_own_pool(run):
    output = run("""
        import logging
        logging.basicConfig(stream=sys.stdout, format="log %(message)s")
        rate, kept = 1, []
        def inner(x):
            logging.warning(x)
            return x * rate
        def late(name):
            time.sleep(0.2)
            touch(name)
        def outer(x):
            global rate
            with Pool(2) as pool:
                first = pool.apply(inner, [x])
                rate *= 10
                second = pool.apply(inner, [x + 1])
            kept.extend([Executor(1), Pool(1)])  # the worker ends both as it exits
            kept[0].submit(late, f"late-{x}"), kept[1].apply(abs, [1])
            return first, second, has_forked()
        for rate in 2, 3:
            with Executor(1) as executor:
                assert executor.submit(outer, rate).result() == (rate * rate, (rate + 1) * rate * 10, True)
            assert os.path.exists(f"late-{rate}")
    """)
    assert output.splitlines() == ["log 2", "log 3", "log 3", "log 4"]


def test_a_pool_with_one_worker_goes_on_with_actors_if_its_template_is_killed(run):
    script = """
        rate = 2
        with Executor(1) as executor:
            call = executor.submit(lambda: os.kill(os.getppid(), signal.SIGKILL) or time.sleep(600))
            assert isinstance(call.exception(), BrokenProcessPool)
            assert executor.submit(lambda: rate).result() == 2
    """
    run(script, forks=False)


def test_a_default_timeout_of_sockets_does_not_reach_the_pool(run):
    run("""
        import multiprocessing, socket
        socket.setdefaulttimeout(0.05)
        with Executor(2) as executor:
            assert list(executor.map(time.sleep, [0, 0.2, 0, 0])) == [None] * 4
            time.sleep(0.2)
            assert executor.submit(socket.getdefaulttimeout).result() == 0.05
            assert executor.submit(lambda: multiprocessing.parent_process().pid).result() == os.getpid()
    """)


def test_terminate_ends_idle_workers_with_endless_threads(run):
    run("""
        import threading
        from zmesh._parallel.forked import workers
        workers.END_S = 0.1
        pool = Pool(2, lambda: threading.Thread(target=threading.Event().wait).start())
        pid = pool.apply(os.getpid)
        pool.terminate()
        pool.join()
        assert isinstance(raised(os.kill, pid, 0), ProcessLookupError)
    """)


def test_writes_to_a_later_view_of_a_memory_map_reach_its_file(run):
    script = """
        import numpy
        def fill(index):
            out[index] = 1
        with Pool(2) as pool:
            pool.map(abs, range(4))
            out = numpy.asarray(numpy.memmap("out", "f8", "w+", shape=4))
            pool.map(fill, range(4))
            assert isinstance(raised(pool.map, abs, [1], -1), ValueError)
        assert numpy.fromfile("out").tolist() == [1] * 4
    """
    run(script, forks=False)


@pytest.mark.parametrize("forks", [True, False])
def test_a_callback_that_waits_for_its_own_pool_raises(run, forks):
    script = f"""
        import queue, zmesh
        {forks} or zmesh.init(num_cpus=2)
        errors = queue.SimpleQueue()
        def waiting(*waits):
            return lambda _: errors.put([str(raised(wait)) for wait in waits])
        with Pool(2) as pool, Executor(2) as executor:
            pool.apply_async(abs, [1], callback=waiting(lambda: pool.map(abs, [1]), lambda: next(pool.imap(abs, [1]))))
            call = executor.submit(wait_for, "go")
            call.add_done_callback(waiting(lambda: executor.submit(abs, 1).result(), lambda: [*executor.map(abs, [1])]))
            touch("go")
            assert all("cannot wait for a call of its own pool" in text for text in errors.get() + errors.get())
            pool.apply_async(abs, [1], callback=lambda _: errors.put(executor.submit(abs, -3).result()))
            assert errors.get() == 3
    """
    run(script, forks=forks)
