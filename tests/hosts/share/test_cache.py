"""The cache and the lanes are in use, and what they must not hide stays visible. See also `caches` in hazards.py."""

import re
from pathlib import Path

import pytest

from tests.hosts.share.machines import FULL, Machines, finish
from tests.relay import Relay
from tests.until import until

pytestmark = pytest.mark.slow


def test_small_files_take_few_round_trips(lab):
    until(lambda: not lab.agents(0))
    process = lab.program("""
        os.mkdir("in"), os.mkdir("out"), [write(f"in/{n}", str(n)) for n in range(1000)], time.sleep(0.1)
        def total():
            return sum(int(read(path)) + os.path.exists(f"{path}.absent") for path in glob.glob("in/*"))
        assert on(1, total) == sum(range(1000))
        write("ready", ""), wait_for("go")
    """)
    until((process.directory / "ready").exists)
    status = Path(f"/proc/{lab.agents(0)[0]}/status").read_text()
    (process.directory / "go").touch()
    finish(process)
    assert int(re.findall(r"\nvoluntary_ctxt_switches:\s*(\d+)", status)[0]) < 500


def test_large_files_do_not_pass_through_the_nodes(lab):
    program = """
        Path("in").write_bytes(data := os.urandom(50_000_000))
        on(1, shutil.copy, "in", "out")
        assert Path("out").read_bytes() == data
    """
    with lab.inside(0), Relay(lab.address(1), 27700) as relay:
        finish(lab.program(program, ZMESH_NODE=f"127.0.0.1:{relay.port}"))
        assert relay.bytes_up + relay.bytes_down < 25e6


PROGRAMS = {
    "a file that is created exclusively serves as a lock": """
        write("count", "0")
        def count(host):
            for n in range(10):
                while True:
                    try:
                        open("lock", "x").close() if n % 2 else os.mkdir("lock.d")
                        break
                    except FileExistsError:
                        read("count"), time.sleep(0.01)
                path = f"count{n % 2}"
                write(path, str(int(read(path)) + 1))
                os.remove("lock") if n % 2 else os.rmdir("lock.d")
        write("count0", "0"), write("count1", "0"), everywhere(count)
        assert read("count0") == read("count1") == "15"
    """,
    "who sees a marker sees the data": """
        os.mkdir("data"), os.mkdir("markers"), write("data/value", "")
        def follow():
            for n in range(4):
                write(f"ready{n}", "")
                while not os.path.exists(f"markers/{n}"):
                    read("data/value"), time.sleep(0.01)
                assert read("data/value") == str(n)
        task = begin(1, follow)
        for n in range(4):
            wait_for(f"ready{n}"), write("data/value", str(n)), write(f"markers/{n}", "")
        zmesh.get(task)
    """,
    "emptying an empty file renews its time": """
        write("stamp", ""), os.utime("stamp", (1, 1)), on(1, write, "stamp", "")
        assert os.stat("stamp").st_mtime > 1
    """,
    "a host that keeps appending sees the lines of others": """
        def size():
            with open("log", "rb", 0) as log:
                return len(log.read(10**7))
        def chatter():
            with open("log", "ab", 0) as log:
                while not os.path.exists("stop"):
                    [log.write(b"x\\n") for _ in range(100)]
        tasks = [begin(1, chatter) for _ in range(4)]
        wait_for("log")
        for _ in range(20):
            on(2, lambda: open("log", "a").write("y" * 100_000))
            assert os.path.getsize("log") <= on(1, size)
        for n in range(5):
            on(2, lambda: open("log", "a").write("y" * 900_000 + f"END{n}\\n"))
            assert on(1, lambda: f"END{n}" in read("log"))
        write("stop", ""), zmesh.get(tasks)
    """,
    "a lock is for the file that has the name": """
        def use(path):
            read(path), write(f"{path}.read", "")
            with socket.create_connection(address) as link:
                link.recv(1)
            with open(path) as file:
                fcntl.flock(file, fcntl.LOCK_EX)
                return file.read()
        listener = socket.create_server(("", 0))
        address = os.environ["ADDRESS"], listener.getsockname()[1]
        for path in "abc":
            write(path, "old"), time.sleep(0.1)
            task, (link, _) = begin(1, use, path), listener.accept()
            write("new", "a longer text"), os.replace("new", path), link.close()
            assert zmesh.get(task) == "a longer text"
    """,
    "a child sees the open files and mappings of its parent": """
        import mmap
        @zmesh.remote(resources={"h1": 1})
        class Parent:
            def run(self):
                with open("file", "w+b", 0) as file:
                    file.write(b"aa")
                    first, memory = on(2, read, "file"), mmap.mmap(file.fileno(), 0)
                    memory[:1] = b"b"
                    return first, on(2, read, "file")
        assert zmesh.get(Parent.remote().run.remote()) == ("aa", "ba")
    """,
    "an appender follows a rotated log": """
        def append():
            kept = open("log", "a", 1)
            while not os.path.exists("stop"):
                print(file=kept), time.sleep(0.01)
            return read("log")
        task = begin(1, append)
        wait_for("log"), os.rename("log", "old"), write("log", "new"), write("stop", "")
        assert zmesh.get(task) == "new"
    """,
    "a file from the cache outlives its name": """
        write("file", "x" * 50_000)
        def use(remove):
            with open("file", "rb", 0) as file:
                remove()
                fcntl.flock(file, fcntl.LOCK_SH)
                return len(file.read()), os.fstat(file.fileno()).st_nlink
        assert on(1, use, lambda: os.remove("file")) == (50_000, 0)
        write("file", "x" * 50_000)
        assert on(1, use, lambda: on(2, os.remove, "file")) == (50_000, 0)
    """,
    "a directory that is too large for the cache": """
        from zmesh._runtime.share.protocol import ENTRIES_MAX
        os.mkdir("many"), [os.close(os.open(f"many/{n}", os.O_CREAT)) for n in range(ENTRIES_MAX + 1)]
        for text in "ab":
            write("many/7", text), on(2, write, f"many/{text}", text)
            assert on(1, lambda: [read(f"many/{name}") for name in (6, 7, text)]) == ["", text, text]
        assert on(1, lambda: len(os.listdir("many"))) == ENTRIES_MAX + 3
    """,
}


@pytest.mark.parametrize("name", PROGRAMS)
def test_program(lab, name):
    finish(lab.program(PROGRAMS[name], ADDRESS=lab.address(0)))


def test_a_rank_sees_what_one_on_the_programs_machine_has_closed():
    program = """
        @zmesh.remote(num_cpus=0)
        class Rank:
            def write(self):
                link, _ = socket.create_server(("", 29000)).accept()
                for n in range(20):
                    link.recv(1), write("state", str(n)), write(f"state{n}", ""), link.send(b".")
            def read(self, address):
                while (link := socket.socket()).connect_ex((address, 29000)):
                    time.sleep(0.05)
                for n in range(20):
                    link.send(b"."), link.recv(1)
                    assert (read("state"), read(f"state{n}")) == (str(n), "")
        here, there = (Rank.options(resources={host: 1}).remote() for host in ("h1", "h2"))
        zmesh.get([here.write.remote(), there.read.remote(os.environ["ADDRESS"])])
    """
    with Machines(FULL, FULL) as lab:
        lab.check(1, "mkdir project; touch project/main.py")
        lab.path(1, "/home/me/project/main.py").write_text(lab.path(0, f"{lab.project(program)}/main.py").read_text())
        lab.check(1, "python main.py", "/home/me/project", ZMESH_SHARE=".", ADDRESS=lab.address(1))
