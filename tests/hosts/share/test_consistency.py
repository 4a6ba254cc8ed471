"""Two hosts and the program use the same files."""

import pytest

from tests.hosts.share.machines import HOME, finish
from tests.until import until

pytestmark = pytest.mark.slow


def test_directories_have_their_own_paths_and_hosts_keep_no_trace(lab):
    lab.as_root(0, "mkdir -p /mnt/disk/data; chown me /mnt/disk/data")
    program = """
        import helper
        def work(name):
            subprocess.run(["cp", Path(__file__).with_name("in.txt"), f"/mnt/disk/data/{name}"], check=True)
            write(Path.home() / ".own", "hidden entries of the home directory are each host's own")
            return os.getcwd(), helper.value(), read(f"/home/me/alias/{name}"), read(f"data/{name}")
        for host in 1, 2:
            assert on(host, work, host) == (os.getcwd(), 7, "x", "x") and read(f"/mnt/disk/data/{host}") == "x"
        assert "ZMESH_SHARE" in error_on(1, write, "../beside", "")
        assert "ZMESH_SHARE" in error_on(1, read, "/mnt/other/file")
        assert "ZMESH_SHARE" not in error_on(1, read, "absent")
        assert on(1, lambda: type(os.stat).__name__) == type(os.stat).__name__ == "builtin_function_or_method"
    """
    before = "printf x >in.txt; echo 'def value(): return 7' >helper.py"
    before += "; ln -s /mnt/disk/data; ln -sfn /mnt/disk/data ~/alias"
    for _ in range(2):
        finish(lab.program(program, before=before, share=".:~/alias"))
    until(lambda: not any(map(lab.agents, range(3))))
    assert not lab.path(1, f"{HOME}/work").exists()
    assert not lab.path(1, "/mnt/disk").exists()


PROGRAMS = {
    "appends": """
        def append(host):
            with open("log", "a") as file:
                for n in range(200):
                    print(f"{host}{n:04200}" if n % 9 == 0 else f"{host}{n}", file=file, flush=True)
        everywhere(append)
        lines = read("log").split()
        assert all([int(line[1:]) for line in lines if line[0] == host] == [*range(200)] for host in "012")
    """,
    "locks": """
        for lock in fcntl.flock, fcntl.lockf:
            write("count", "0")
            def count(host):
                for _ in range(20):
                    with open("count", "r+") as file:
                        lock(file, fcntl.LOCK_EX)
                        n = int(file.read())
                        time.sleep(0.005)
                        file.seek(0), file.write(str(n + 1))
            everywhere(count)
            assert read("count") == "60"
    """,
    "a lock ends with its task": """
        def hold():
            with open("lock", "w") as file:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        for n in range(60):
            on(n % 3, hold)
    """,
    "a signal ends the wait for a lock": """
        fcntl.flock(held := open("lock", "w"), fcntl.LOCK_EX)
        assert on(1, subprocess.call, ["flock", "-w", "0.2", "lock", "true"]) == 1
    """,
    "replacement is atomic": """
        import itertools
        write("state", "0")
        def check():
            for _ in range(150):
                text = read("state")
                assert text == text[0] * (1 + 3000 * int(text[0]))
        readers = [begin(host, check) for host in (1, 2)]
        for n in itertools.cycle(range(10)):
            write("new", str(n) * (1 + 3000 * n)), os.replace("new", "state")
            if not zmesh.wait(readers, num_returns=2, timeout=0.001)[1]:
                break
        zmesh.get(readers)
    """,
    "the cache notices any change": """
        import mmap
        write("file", "a" * 9999)
        with open("file", "r+b") as file, mmap.mmap(file.fileno(), 0) as memory:
            for letter in "bcd":
                memory[:1] = letter.encode()
                time.sleep(0.1)
                assert on(1, read, "file")[0] == on(2, read, "file")[0] == letter
        for letter in "ef":
            write("file", letter * 9999), os.utime("file", (1, 1)), time.sleep(0.1)
            assert on(1, read, "file")[0] == letter
    """,
    "an open file outlives its name": """
        import tempfile
        def use():
            with tempfile.TemporaryFile(dir=".") as file:
                file.write(b"x" * 300_000), file.truncate(200_000), file.seek(0)
                return len(file.read()), os.fstat(file.fileno()).st_nlink, os.listdir()
        assert on(1, use) == (200_000, 0, ["main.py"])
    """,
    "a reader follows an appender": """
        def follow():
            with open("log", "ab", 0) as writer, open("log", "rb", 0) as reader:
                return [writer.write(b"%d" % n) and reader.read() for n in range(3)]
        assert on(1, follow) == [b"0", b"1", b"2"]
    """,
    "machines fill one mapped array": """
        import numpy as np
        out = np.lib.format.open_memmap("out.npy", "w+", float, (300, 700))
        def fill(host):
            sys.rows = rows = np.load("out.npy", mmap_mode="r+")  # neither flushed nor closed
            rows.sum(), write(f"ready{host}", ""), [wait_for(f"ready{other}") for other in range(3)]
            rows[host::3] = host + 0.1
        everywhere(fill)
        assert (out == (np.arange(300) % 3 + 0.1)[:, None]).all()
    """,
    "a mapping that outlives its task is current in the next": """
        import numpy as np
        from zmesh.util.multiprocessing import Pool
        array = np.memmap("array", int, "w+", shape=8)
        def swap(index):
            old, array[index] = int(array[index]), 1
            return old
        with Pool(4) as pool:
            for step in 1, 2, 3:
                array[:] = 10 * step
                assert pool.map(swap, range(8)) == [10 * step] * 8 and array.tolist() == [1] * 8
        @zmesh.remote(resources={"h1": 1})
        class Reader:
            def __init__(self):
                self.array = np.memmap("array", int, "r+")
            def first(self):
                return int(self.array[0])
        first, second = Reader.remote(), Reader.remote()
        for step in range(3):
            zmesh.get([first.first.remote(), second.first.remote()])
            on(1, lambda: int(np.memmap("array", int, "r")[0]))  # the host has the page again
            array[0] = step
            assert zmesh.get(first.first.remote()) == step
    """,
    "conflicting changes of a mapping fail": """
        import numpy as np
        np.save("count", [0])
        def add():
            count = np.load("count.npy", mmap_mode="r+")
            value = count[0]
            write("ready", ""), wait_for("go")
            count[0] = value + 1
        task = begin(1, add)
        wait_for("ready")
        np.load("count.npy", mmap_mode="r+")[0] += 5
        write("go", "")
        assert "same bytes" in error_on(0, zmesh.get, task) and np.load("count.npy") == [5]
    """,
    "sqlite": """
        for mode in "delete", "wal":
            def run(statement):
                db = sqlite3.connect(mode, timeout=100, isolation_level=None)
                try:
                    return db.execute(statement).fetchall()
                finally:
                    db.close()
            run(f"pragma journal_mode={mode}"), run("create table t (x)")
            def insert(host):
                for _ in range(10):
                    run("insert into t values (zeroblob(3000))"), time.sleep(0.1)
            everywhere(insert)
            assert everywhere(lambda host: run("select count(*) from t")) == [[(30,)]] * 3
            assert run("pragma integrity_check") == [("ok",)]
    """,
    "a WAL database is open on one machine at a time": """
        db = sqlite3.connect("db", isolation_level=None)
        db.executescript("pragma journal_mode=wal; create table t (x); insert into t values (1)")
        error = error_on(1, lambda: sqlite3.connect("db").executescript("insert into t values (2)") and 0)
        assert "one machine at a time" in error, error
        assert db.execute("select * from t").fetchall() == [(1,)]
    """,
    "workers flush their files at exit": """
        @zmesh.remote
        class Logger:
            def log(self):
                self.file = open("log", "w")
                self.file.write("last words")
        logger = Logger.remote()
        zmesh.get(logger.log.remote())
        zmesh.shutdown()
        assert read("log") == "last words"
    """,
    "a module that the program has just written": """
        for name in "first", "second":
            write(f"{name}.py", f"NAME = {name!r}")
            assert on(1, lambda: __import__(name).NAME) == name
        def generate():
            import colorsys
            write("third.py", "NAME = 3")
            return __import__("third").NAME
        assert on(1, generate) == 3
    """,
    "logging, pipes and joblib's arrays, after a change of directory": """
        import joblib, logging, numpy as np, zmesh.util.joblib
        logging.basicConfig(filename="log", format="%(message)s")
        os.mkdir("run"), os.chdir("run")
        everywhere(logging.warning)
        assert sorted(read("../log").split()) == ["0", "1", "2"]
        assert on(1, subprocess.getoutput, "mkfifo pipe; echo through >pipe & cat pipe") == "through"
        out = np.memmap("out", int, "w+", shape=12)
        zmesh.util.joblib.register()
        joblib.Parallel(4, backend="zmesh")(joblib.delayed(np.put)(out, n, n) for n in range(12))
        assert out.tolist() == [*range(12)]
    """,
    "a large directory": """
        os.mkdir("many")
        for n in range(9000):
            write(f"many/{n}", "")
        assert sorted(on(1, os.listdir, "many")) == sorted(os.listdir("many"))
    """,
}


@pytest.mark.parametrize("name", PROGRAMS)
def test_program(lab, name):
    finish(lab.program(PROGRAMS[name]))


def test_a_directory_inside_a_copied_project_is_live(lab):
    program = """
        def work(name):
            write(f"out/{name}", read("data/in") + read("beside")), write(f"{name}.log", "")
            return sorted(os.listdir("out")), os.path.exists("out/absent")
        for host in 1, 2:
            write("data/in", str(host))
            assert on(host, work, host) == (["1", "2"][:host], False) and read(f"out/{host}") == f"{host}x"
            shutil.rmtree("data"), os.mkdir("data")
    """
    process = lab.program(program, before="mkdir data out; printf x >beside", share="data:out")
    finish(process)
    assert sorted(path.name for path in process.directory.glob("*.log")) == ["1.log", "2.log"]


@pytest.mark.parametrize(
    "setup",
    ["zmesh.init(runtime_env={'working_dir': '.'})", "os.chdir(f'{os.getcwd()}.run'), zmesh.init(share=['runs/data'])"],
)
def test_a_directory_inside_a_copied_working_directory_is_live(lab, setup):
    program = f"""
        {setup}
        for text in "ab":
            write("runs/data/in", text), on(1, shutil.copy, "runs/data/in", "runs/data/out")
            assert read("runs/data/out") == text
            os.rename("runs", text), os.makedirs("runs/data")
    """
    finish(lab.program(program, before="mkdir -p {.,$PWD.run}/runs/data", share="runs/data"))


def test_contents_cross_the_laptops_link_once(lab):
    directory = lab.project("""
        import hashlib
        digest = lambda name: hashlib.md5(Path(name).read_bytes()).digest()
        name, *hosts = sys.argv[1:]
        assert {*zmesh.get([begin(host, digest, name) for host in hosts])} == {digest(name)}
    """)
    lab.check(0, "for name in a b; do head -c 20000000 /dev/urandom >$name; done", directory)
    for arguments, copies in ("a 1 2", 1), ("a 1 2", 0), ("b 2", 1), ("b 1", 0):
        before = lab.traffic()[0][0]
        lab.check(0, f"python main.py {arguments}", directory, ZMESH_SHARE=".")
        assert copies <= (lab.traffic()[0][0] - before) / 20e6 < copies + 0.1
