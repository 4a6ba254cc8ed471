"""The files that tasks read and write, on hosts that share no directory. The program runs on host 0."""

import contextlib
import itertools
import os
import pathlib
import re
import signal
import sqlite3
import sys
from subprocess import PIPE

import pytest

from tests.hosts.cluster import ZMESH, Cluster
from tests.hosts.namespaces import why_not
from tests.runtime.files.test_returning import tree, write
from tests.until import until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_not()), reason=why_not() or "namespaces are permitted")]

PREAMBLE = """
import os, pathlib, subprocess, sys, time
import zmesh

def save(name, text="task"):
    pathlib.Path(name).write_text(text)

def on(host, function, **options):
    return zmesh.remote(function).options(resources={f"h{host}": 0.01}, **options)
"""
SCRATCH = """
import glob, shutil
from shutil import rmtree
os.makedirs("scratch", exist_ok=True)
os.path.exists("scratch/a.txt"), os.listdir("scratch")
zmesh.get(on(1, save).remote("scratch/a.txt", str(time.time())))
"""
_numbers = itertools.count()


class Project:
    """A new directory that only one host has."""

    def __init__(self, cluster, files=(), host=0):
        self.cluster, self.host = cluster, host
        self.path = f"/tmp/project-{next(_numbers)}"
        self.here = pathlib.Path(cluster.hosts.directory_of(host) + self.path)  # as this process sees it
        self.here.mkdir()
        for name, text in dict(files).items():
            write(self.here / name, text)

    def start(self, code, env=None):
        write(self.here / "main.py", PREAMBLE + code)
        argv = [sys.executable, "main.py"]
        return self.cluster.hosts.popen(
            self.host, argv, env=env, cwd=self.path, stdin=PIPE, stdout=PIPE, stderr=PIPE, text=True
        )

    def run(self, code, status=0, env=None):
        """Run a program, and return its standard error."""
        with self.start(code, env) as process:
            _, err = process.communicate(timeout=120)
        assert process.returncode == status, err
        return err

    def files(self):
        paths = (path for path in self.here.rglob("*") if "__pycache__" not in path.parts and path.is_file())
        return {str(path.relative_to(self.here)): path.read_text() for path in paths if path.name != "main.py"}


def start(cluster):
    cluster.up(0, None, "--num-cpus", "0")
    for host in range(1, cluster.count):
        cluster.up(host, 0, "--resources", f'{{"h{host}": 1}}')
    for host in range(cluster.count):
        cluster.await_members(host, cluster.count)
    return cluster


@pytest.fixture(scope="module")
def cluster():
    with Cluster(3) as cluster:
        yield start(cluster)


def leftovers(cluster, hosts="host-0, host-1, host-2"):
    done = cluster.hosts.run(0, [ZMESH, "leftovers"], cwd="/")
    assert done.returncode == 0, done.stderr
    assert f"{hosts}. Hosts whose nodes are stopped are not searched" in done.stderr
    return {line.rpartition("/")[2]: line.split()[2].split(":") for line in done.stdout.splitlines()}


@pytest.mark.parametrize("role", ["member without CPUs", "member", "client"])
def test_files_of_tasks_actors_and_subprocesses_come_back(cluster, role):
    project = Project(cluster, {"trial.txt": "sent"}, host=int(role == "member"))
    code = """
os.makedirs("results")

class Logger:
    def __init__(self):
        self.file = open("actor.log", "w")
    def log(self):
        self.file.write("never closed")

def at_exit():
    import atexit
    atexit.register(save, "exit.txt")

actor = on(2, Logger).remote()
zmesh.get([
    actor.log.remote(),
    on(2, save).remote("trial.txt"),
    on(1, lambda: zmesh.get(on(2, save).remote("nested.txt"))).remote(),
    on(2, lambda: subprocess.check_call("echo shell > shell.txt", shell=True)).remote(),
    on(2, at_exit).remote(),
])
list(zmesh.map(save, [f"results/{number}" for number in range(20)]))
"""
    err = project.run(code, env={"ZMESH_NODE": f"{cluster.hosts.address(1)}:27700"} if role == "client" else None)
    names = ["trial.txt", "nested.txt", "exit.txt", *(f"results/{number}" for number in range(20))]
    assert project.files() == dict.fromkeys(names, "task") | {"actor.log": "never closed", "shell.txt": "shell\n"}
    assert err == ""
    assert not [path for _, path in leftovers(cluster).values() if path.endswith("trial.txt")]


@pytest.mark.parametrize(
    ("ending", "status"),
    [
        ("zmesh.shutdown(); assert os.path.exists('last'); os._exit(0)", 0),
        ("1 / 0", 1),
        ("sys.exit(3)", 3),
        ("os.kill(os.getpid(), 2); time.sleep(60)", -signal.SIGINT),
    ],
)
def test_the_last_file_comes_back_however_the_program_ends(cluster, ending, status):
    project = Project(cluster)
    project.run(f"zmesh.init(log_to_driver=False); zmesh.get(on(1, save).remote('last'))\n{ending}", status)
    assert project.files() == {"last": "task"}


def test_a_program_in_a_shared_directory_ends_after_the_exit_handlers_of_its_workers(cluster):
    project = Project(cluster)
    project.path = f"{cluster.hosts.config_home}/shared"
    project.here = pathlib.Path(project.path)
    code = """
def at_exit():
    import atexit
    atexit.register(lambda: (time.sleep(1), save("late"), print("goodbye", file=sys.stderr)))
zmesh.get(on(1, at_exit).remote())
"""
    assert "goodbye" in project.run(code)
    assert project.files() == {"late": "task"}


def test_the_file_of_a_crashed_worker_comes_back_to_an_empty_directory(cluster):
    project = Project(cluster)
    code = PREAMBLE + "zmesh.wait([on(1, lambda: (save('last'), os._exit(1)), max_retries=0).remote()])"
    cluster.hosts.run(0, [sys.executable, "-c", code], cwd=project.path)
    assert project.files() == {"last": "task"}


def test_a_program_whose_tasks_write_nothing_prints_nothing_and_starts_no_task_at_exit(cluster):
    code = """
from zmesh._runtime.files.returning import fetching
fetching.fetch = lambda *args, **kwargs: print("asked", file=sys.stderr)
zmesh.get([on(host, lambda: __import__("helper").X).remote() for host in (1, 2)])
"""
    assert Project(cluster, {"helper.py": "X = 1"}).run(code) == ""


@pytest.mark.expects_warnings("files.several_versions")
def test_ctrl_c_fetches_the_files_of_running_tasks(cluster):
    project = Project(cluster)
    code = "zmesh.get([on(h, lambda h: (save('out.txt', str(h)), time.sleep(600))).remote(h) for h in (1, 2)])"
    with project.start(code) as process:
        until(
            lambda: all(
                any(
                    map(
                        pathlib.Path.read_text,
                        pathlib.Path(cluster.hosts.home(h)).glob(".cache/zmesh/projects/*/out.txt"),
                    )
                )
                for h in (1, 2)
            )
        )
        process.send_signal(signal.SIGINT)
        _, err = process.communicate(timeout=120)
    assert project.files() == {"out.host-1.txt": "1", "out.host-2.txt": "2"}
    assert "different versions of out.txt" in err


def test_files_of_tasks_stay_visible_when_the_project_is_edited(cluster):
    project = Project(cluster, {"settings": "1"})
    code = """
class Reader:
    def read(self, name):
        return open(name).read()

actor = on(1, Reader).remote()
zmesh.get(on(1, save).remote("early"))
save("settings", "2")
seen = zmesh.get(on(1, lambda: (save("late"), open("early").read(), open("settings").read())).remote())
assert seen[1:] == ("task", "2")
assert zmesh.get(actor.read.remote("late")) == "task"
"""
    project.run(code)
    assert project.files() == {"settings": "2", "early": "task", "late": "task"}


@pytest.mark.expects_warnings("files.left_on_host")
def test_large_files_and_those_of_a_killed_program_or_a_working_dir_stay_and_are_listed(cluster):
    project = Project(cluster)
    code = """
def large():
    for name, size in (("too-large", (2 << 30) + 1), ("large", 101 << 20)):
        with open(name, "wb") as file:
            file.truncate(size)
zmesh.get(on(1, large).remote())
"""
    assert "too-large stays in host-1:/" in project.run(code)
    assert project.files() == {"large": "\0" * (101 << 20)}
    project = Project(cluster)
    project.run("zmesh.get(on(2, save).remote('killed')); os.kill(os.getpid(), 9)", -signal.SIGKILL)
    err = project.run("zmesh.init(runtime_env={'working_dir': '.'}); zmesh.get(on(1, save).remote('explicit'))")
    assert "explicit stays in host-1:/" in err
    assert project.files() == {}
    listed = leftovers(cluster)
    assert [listed[name][0] for name in ("too-large", "killed", "explicit")] == ["host-1", "host-2", "host-1"]
    assert "large" not in listed
    assert pathlib.Path(listed["killed"][1]).read_text() == "task"


def test_leftovers_of_a_running_program_survive_a_removal_through_another_node_of_the_host(cluster):
    project = Project(cluster)
    code = "zmesh.get(zmesh.remote(max_calls=1, resources={'h1': 1})(save).remote('wanted'))"
    with project.start(f"{code}; print(flush=True); input()") as process:
        process.stdout.readline()
        for words in (["up", "--name", "own"], ["leftovers", "--remove", "--node", "own"], ["down", "--name", "own"]):
            cluster.hosts.run(1, [ZMESH, *words], cwd="/").check_returncode()
        process.communicate("\n", timeout=120)
    assert project.files() == {"wanted": "task"}


def test_leftovers_are_removed_except_those_of_a_running_program(cluster):
    Project(cluster).run("zmesh.get(on(2, save).remote('orphan')); os.kill(os.getpid(), 9)", -signal.SIGKILL)
    project = Project(cluster)
    code = "zmesh.get(zmesh.remote(max_calls=1, resources={'h1': 1})(save).remote('wanted'))"
    with project.start(f"{code}; print(flush=True); input()") as process:
        process.stdout.readline()
        until(lambda: "/orphan\n" in cluster.hosts.run(0, [ZMESH, "leftovers", "--remove"], cwd="/").stdout)
        assert leftovers(cluster).keys() & {"orphan", "wanted"} == {"wanted"}
        process.communicate("\n", timeout=120)
    assert project.files() == {"wanted": "task"}


@pytest.mark.parametrize(
    ("ending", "names"),
    [
        ("rmtree('scratch')", []),
        ("shutil.rmtree('scratch'); os.mkdir('scratch')", []),
        ("glob.glob('scratch/*.csv'); os.listdir()", ["scratch/a.txt"]),
        ("pathlib.Path('scratch/a.txt').resolve()", ["scratch/a.txt"]),
        ("import atexit; save('lock'); atexit.register(os.remove, 'lock')", ["scratch/a.txt"]),
        ("zmesh.shutdown(); open('scratch/a.txt').close()", ["scratch/a.txt"]),
    ],
)
def test_a_right_program_with_files_gets_no_warning_in_two_runs(cluster, ending, names):
    project = Project(cluster, {".gitignore": "scratch\ndata", "data/a": ""})
    for _ in range(2):
        assert project.run(SCRATCH + ending) == ""
        assert sorted(project.files()) == [".gitignore", "data/a", *names]


@pytest.mark.expects_warnings("files.read_too_early")
@pytest.mark.parametrize("reader", ["the program", "a task"])
def test_a_read_before_the_file_has_come_back_is_named_in_two_runs(cluster, reader):
    project, merge = Project(cluster), "lambda: [open(name).read() for name in glob.glob('scratch/*.txt')]"
    for _ in range(2):
        err = project.run(SCRATCH + (f"zmesh.get(on(2, {merge}).remote())" if reader == "a task" else f"({merge})()"))
        assert err.count(f"{reader} read or looked for scratch/a.txt without the changes of tasks on host-1") == 1


@pytest.mark.expects_warnings("files.conflict")
def test_the_files_of_a_directory_that_the_program_has_renamed_are_kept_aside(cluster):
    project = Project(cluster)
    err = project.run(SCRATCH + "os.rename('scratch', 'final')")
    (kept,) = pathlib.Path(cluster.hosts.home(0)).rglob(f"*-{project.here.name}-*/host-1/scratch/a.txt")
    assert "scratch was deleted or renamed here" in err
    assert f"kept as {kept}" in err
    assert (project.files(), leftovers(cluster)["a.txt"]) == ({}, ["host-0", str(kept)])


@pytest.mark.parametrize(
    ("command", "names"),
    [
        ("os.system('rm -rf made')", []),
        ("subprocess.run(['rm', '-r', '-f', 'made/'])", []),
        ("subprocess.run('rm -f x 2>/dev/null; rm -f *.tmp', shell=True, cwd='.')", ["made/a.txt"]),
        ("os.system('rm -f made/*.txt && true made')", ["b.tmp"]),
    ],
)
def test_what_the_program_removes_with_a_command_does_not_come_back(cluster, command, names):
    project, extra = Project(cluster), ", save('b.tmp')" * bool(names)
    code = f"zmesh.get(on(1, lambda: (os.mkdir('made'), save('made/a.txt'){extra})).remote())\n{command}"
    assert project.run(code) == ""
    assert (list(project.files()), (project.here / "made").exists()) == (names, bool(names))


@pytest.mark.parametrize(
    ("task", "warning"),
    [
        ("save('large', text)", ""),
        ("os.system(f'echo {text} > large')", ""),
        ("subprocess.run(['sh', 'append.sh', text])", "files.conflict"),
        ("import h5py; h5py.File('large', 'w')[text] = 1", ""),
        ("import h5py; h5py.File('large', 'a')[text] = 1", "files.conflict"),
        (
            "import h5py\n    try: file = h5py.File('large', 'r+')\n    except OSError: file = h5py.File('large', 'w')"
            "\n    file[text] = 1; file.close()",
            "files.conflict",
        ),
        ("open('large', 'x').close(); print(text, file=open('large', 'a'))", "files.conflict"),
        ("import h5py; h5py.File(h5py.h5f.create(b'large'))[text] = 1", "files.conflict"),
        ("subprocess.run(['tee', '-a', 'large'], input=text.encode(), stdout=subprocess.DEVNULL)", "files.replaced"),
    ],
)
@pytest.mark.expects_warnings("files.conflict", "files.replaced")
def test_an_output_that_was_not_sent_is_replaced_silently_only_by_a_whole_file(cluster, task, warning):
    if "h5py" in task:
        pytest.importorskip("h5py")
    project = Project(cluster, {"append.sh": "echo $1 >> large"})
    code = f"""
def task(text):
    {task}
    os.truncate('large', 17 << 20)
zmesh.get(on(1, task).remote('RUN'))
"""
    assert project.run(code.replace("RUN", "first")) == ""
    err = project.run(code.replace("RUN", "second"))
    assert f"[zmesh.{warning}]" in err if warning else err == ""
    here, other = (b"first", b"second") if warning == "files.conflict" else (b"second", b"first")
    assert here in (project.here / "large").read_bytes()
    if warning:
        assert other in pathlib.Path(err.partition("kept as ")[2].partition(". ")[0]).read_bytes()


@pytest.mark.expects_warnings("files.conflict")
@pytest.mark.parametrize("read", ["pandas.read_parquet", "parquet.ParquetFile", "(lambda path: None)"])
def test_a_large_table_that_a_task_has_tried_to_read_is_not_replaced(cluster, read):
    pytest.importorskip("pandas")
    code = f"""
def task():
    import contextlib, pandas
    from pyarrow import parquet
    with contextlib.suppress(FileNotFoundError):
        {read}("all.parquet")
    pandas.DataFrame({{"data": [os.urandom(17 << 20)]}}).to_parquet("all.parquet")
zmesh.get(on(1, task).remote())
"""
    project = Project(cluster)
    assert project.run(code) == ""
    err = project.run(code)
    assert err == "" if "lambda" in read else "[zmesh.files.conflict]" in err


@pytest.mark.expects_warnings("files.read_too_early")
@pytest.mark.parametrize("lister", ["names()", "zmesh.get(on(2, names).remote())"])
@pytest.mark.parametrize("suffix", [".in", ".out"])
def test_a_listing_gets_a_warning_unless_it_was_made_for_other_files(cluster, lister, suffix):
    code = f"""
zmesh.get(on(1, save).remote("data/a.out"))
names = lambda: [name for name in os.listdir("data") if name.endswith({suffix!r})]
zmesh.get([on(2, lambda name: open("data/" + name).read()).remote(name) for name in {lister}])
"""
    err = Project(cluster, {"data/a.in": ""}).run(code)
    assert "read or looked for data/a.out" in err if suffix == ".out" else err == ""


@pytest.mark.parametrize("journal", ["delete", "wal"])
@pytest.mark.parametrize(
    "ending",
    [
        "pass",
        *(
            pytest.param(ending, marks=pytest.mark.expects_warnings("files.conflict"))
            for ending in ("zmesh.shutdown()", "add(db, 'user')", "db.execute('begin immediate')")
        ),
    ],
)
def test_a_database_that_is_only_left_open_at_exit_gets_the_rows_of_tasks(cluster, journal, ending):
    code = f"""
import atexit, sqlite3
def add(db, text):
    db.execute("insert into rows values (?)", [text])
    db.commit()
    return db
db = sqlite3.connect("a.db")
db.executescript("pragma journal_mode={journal}; create table if not exists rows(text)")
atexit.register(add, db, "late")
zmesh.get(on(1, lambda: add(sqlite3.connect("a.db"), "task").close()).remote())
{ending}
"""
    project = Project(cluster)
    for run in 1, 2:
        err = project.run(code, env={"ZMESH_NODE": f"{cluster.hosts.address(1)}:27700"})
        assert err == "" if ending == "pass" else "a.db is still open here" in err
        with contextlib.closing(sqlite3.connect(project.here / "a.db")) as db:
            rows = [text for (text,) in db.execute("select * from rows")]
        assert rows == (["task"] * (ending == "pass") + ["user"] * ("user" in ending) + ["late"]) * run


LEFT_OPEN = """
import sqlite3
def add():
    with sqlite3.connect("results.db") as own, open("results.csv", "w") as file:
        file.write(str(own.execute("insert into rows values (1)").rowcount))
db = sqlite3.connect("results.db")
db.execute("create table if not exists rows(number)")
zmesh.get(on(1, add).remote())
"""


def test_a_database_that_is_left_open_comes_back_with_its_namesake(cluster):
    project = Project(cluster)
    for run in 1, 2:
        assert project.run(LEFT_OPEN, env={"ZMESH_NODE": f"{cluster.hosts.address(1)}:27700"}) == ""
        with contextlib.closing(sqlite3.connect(project.here / "results.db")) as db:
            assert db.execute("select count(*) from rows").fetchone() == (run,)
        assert (project.here / "results.csv").read_text() == "1"


@pytest.mark.expects_warnings("files.read_too_early")
def test_a_query_of_a_database_that_was_left_open_is_too_early(cluster):
    err = Project(cluster).run(f"{LEFT_OPEN}time.sleep(0.5); db.execute('select count(*) from rows').fetchall()")
    assert "read_too_early" in err
    assert "results.db" in err


def test_a_file_that_is_left_open_for_reading_at_exit_is_replaced(cluster):
    project = Project(cluster, {"state": "sent"})
    assert project.run("file = open('state'); zmesh.get(on(1, save).remote('state'))") == ""
    assert project.files() == {"state": "task"}


def test_a_file_that_tasks_read_before_it_is_updated_causes_no_warning(cluster):
    code = "zmesh.get(on(2, lambda: open('state').read()).remote()); zmesh.get(on(1, save).remote('state'))"
    assert Project(cluster, {"state": "sent"}).run(code) == ""


def test_deletions_directly_before_and_after_calls_keep_their_order_in_two_runs(cluster):
    code = """
with zmesh.Executor(1) as executor:
    for number in range(30):
        pathlib.Path(f"out{number}").unlink(missing_ok=True)
        executor.submit(lambda n: (save(f"out{n}", str(time.time())), save(f"scratch{n}")), number).result()
        pathlib.Path(f"scratch{number}").unlink(missing_ok=True)
"""
    project = Project(cluster)
    for _ in range(2):
        assert project.run(code) == ""
        assert set(project.files()) == {f"out{number}" for number in range(30)}


@pytest.mark.expects_warnings("files.deleted_only_here")
def test_a_task_that_reads_what_the_program_has_deleted_causes_a_warning(cluster):
    read = "zmesh.get(on(1, lambda: open('scratch/a.txt').read()).remote())\n"
    assert "the program deleted scratch/a.txt" in Project(cluster).run(f"{SCRATCH}{read}rmtree('scratch')\n{read}")


@pytest.mark.expects_warnings("files.read_too_early")
@pytest.mark.parametrize("read", ["os.path.getsize('scratch/a.txt')", "import io; io.FileIO('scratch/a.txt').read()"])
def test_a_use_of_the_previous_runs_output_is_named(cluster, read):
    project = Project(cluster)
    project.run(SCRATCH)
    is_recorded = "getsize" in read or not os.statvfs(project.here).f_flag & os.ST_NOATIME
    assert ("looked for scratch/a.txt" in project.run(SCRATCH + read)) == is_recorded


@pytest.mark.expects_warnings("files.read_too_early")
def test_a_test_for_a_file_counts_again_after_a_task_has_written_it(cluster):
    code = SCRATCH + "os.path.exists('scratch/a.txt'); zmesh.get(on(1, lambda: 1).remote())"
    assert "the program read or looked for scratch/a.txt" in Project(cluster).run(code)


def test_a_file_that_only_the_program_uses_may_change_between_calls(cluster):
    code = "f = on(1, lambda: 1)\nfor text in 'abc': save('state', text); zmesh.get(f.remote())"
    assert Project(cluster).run(code) == ""


@pytest.mark.expects_warnings("files.written_outside")
def test_a_write_by_absolute_path_gets_one_warning_in_every_run(cluster):
    project = Project(cluster)
    code = """
def chunk(path):
    os.makedirs(os.path.dirname(path), exist_ok=True)
    save(path)
zmesh.get([on(host, chunk).remote(os.path.abspath("out.zarr/0")) for host in (1, 2)])
"""
    for _ in range(2):
        err = project.run(code)
        assert len(err.splitlines()) == 1
        assert f"{project.path}/out.zarr/0 was written on the host host-" in err
        assert project.files() == {}


@pytest.mark.expects_warnings("files.written_outside")
def test_a_write_in_a_hosts_own_equal_directory_gets_a_warning(cluster):
    project, code = Project(cluster), "zmesh.get(on(1, save).remote('out'))"
    own = pathlib.Path(cluster.hosts.directory_of(1) + project.path)
    write(own / "main.py", PREAMBLE + code)
    assert f"{project.path}/out was written on the host host-1" in project.run(code)
    assert (own / "out").exists()


def test_tasks_write_into_an_ignored_directory_in_every_run_and_can_start_there(cluster):
    project = Project(cluster, {".gitignore": "results/\n.*/", "results/old": "old", ".scratch/a": "old"})
    code = """
zmesh.get([on(host, save).remote(f"results/{host}") for host in (1, 2)])
os.chdir(".scratch")
zmesh.get(on(1, save).remote("b"))
"""
    assert project.run(code) == ""
    assert {name for name, text in project.files().items() if text == "task"} == {
        "results/1",
        "results/2",
        ".scratch/b",
    }


@pytest.mark.expects_warnings("files.written_outside")
def test_a_relative_write_outside_the_programs_directory_gets_a_warning(cluster):
    project, other = Project(cluster), Project(cluster)
    pathlib.Path(cluster.hosts.directory_of(1) + other.path).mkdir()
    err = project.run(f"os.chdir({other.path!r}); zmesh.get(on(1, save).remote('out'))")
    assert f"{other.path}/out was written on the host host-1" in err


@pytest.mark.expects_warnings("files.not_sent")
def test_files_come_back_to_a_working_directory_that_the_host_lacks(cluster):
    project, other = Project(cluster), Project(cluster, {"input": "here"})
    code = f"""
os.chdir({other.path!r})
assert zmesh.get(on(1, lambda: os.getcwd()).remote()) != "/"
zmesh.get(on(1, save).remote("out"))
zmesh.get(on(1, lambda: open("input")).remote())
"""
    err = project.run(code, 1)
    assert (project.files(), other.files()) == ({}, {"input": "here", "out": "task"})
    assert f"working directory, {other.path}, are not sent" in err


@pytest.mark.expects_warnings("files.edited")
def test_a_file_that_is_edited_between_calls_gets_one_warning(cluster):
    code = """
read = on(1, lambda: open("params").read())
for text in "abc":
    save("params", text)
    zmesh.get(read.remote())
"""
    assert Project(cluster).run(code).count("params changed here between calls") == 1


@pytest.mark.expects_warnings("files.edited")
@pytest.mark.parametrize("journal", ["delete", "wal"])
def test_rows_that_are_committed_between_calls_get_a_warning(cluster, journal):
    code = f"""
import contextlib, sqlite3
def count():
    with contextlib.closing(sqlite3.connect("a.db")) as own:
        return own.execute("select count(*) from rows").fetchone()
db, task = sqlite3.connect("a.db"), on(1, count)
db.executescript("pragma journal_mode={journal}; create table rows(number)")
for _ in range(2):
    db.executescript("insert into rows values (1)")
    zmesh.get(task.remote())
"""
    assert "changed here between calls" in Project(cluster).run(code)


@pytest.mark.expects_warnings("files.edited")
def test_a_file_that_is_edited_between_calls_of_a_pool_gets_a_warning(cluster):
    code = """
with zmesh.Executor(1, options={"resources": {"h1": 0.01}}) as executor:
    for text in "ab":
        save("params", text)
        list(executor.map(lambda name: open(name).read(), ["params"]))
"""
    assert Project(cluster).run(code).count("params changed here between calls") == 1


def test_new_actors_and_pools_get_the_current_files(cluster):
    code = """
def read(name):
    return open(name).read()
Reader = on(1, type("Reader", (), {"read": staticmethod(read)}))
named = Reader.options(name="reader", get_if_exists=True)
def in_pool(name):
    with zmesh.Executor(1, options={"resources": {"h1": 0.01}}) as executor:
        return executor.submit(read, name).result()
for reader in in_pool, *(lambda name, cls=cls: zmesh.get(cls.remote().read.remote(name)) for cls in (Reader, named)):
    for name, text in ("params", "a"), ("params", "b"), (f"new-{id(reader)}", "c"):
        save(name, text)
        assert reader(name) == text
        while zmesh.util.list_named_actors():
            time.sleep(0.01)
for text, cls in ("1", Reader), ("2", named), ("1", Reader):
    save("params", text)
    assert zmesh.get(cls.remote().read.remote("params")) == text
"""
    assert Project(cluster).run(code) == ""


@pytest.mark.expects_warnings("files.equal_updates")
def test_equal_lines_that_several_hosts_append_get_a_warning(cluster):
    code = "zmesh.get([on(host, lambda: print('done', file=open('count', 'a'))).remote() for host in (1, 2)])"
    assert "tasks on host-1, host-2 made the same update to their copies of count," in Project(cluster).run(code)


@pytest.mark.expects_warnings("files.written_outside")
def test_a_write_above_the_copy_gets_a_warning_and_is_listed(cluster):
    err = Project(cluster).run("zmesh.get(on(1, lambda: (os.mkdir('../up'), save('../up/above'))).remote())")
    assert "/up/above was written on the host host-1, outside its copy" in err
    assert leftovers(cluster)["above"][0] == "host-1"


@pytest.mark.expects_warnings("files.only_on_host", "files.written_outside")
def test_a_hosts_own_files_in_the_copy_are_named(cluster):
    project = Project(cluster)
    write(pathlib.Path(cluster.hosts.directory_of(1) + project.path, "left"), "old")
    assert project.run("zmesh.get(on(1, lambda: 1).remote())") == ""
    err = project.run("zmesh.get(on(1, lambda: (os.listdir(), save('left'))).remote())")
    assert f"a task found {project.path}/left on the host host-1" in err
    assert f"{project.path}/left was written on the host host-1" in err


def test_the_files_of_a_forked_program_come_back_after_its_threads_have_ended(cluster):
    code = """
import multiprocessing, threading

def child():
    ref = on(1, save).remote("first")
    threading.Timer(0.5, lambda: zmesh.get([ref, on(1, save).remote("late")])).start()

multiprocessing.get_context("fork").Process(target=child).start()
"""
    project = Project(cluster)
    project.run(code)
    assert project.files() == {"first": "task", "late": "task"}


@pytest.mark.expects_warnings("files.left_on_host", "files.written_by_detached")
def test_files_of_a_detached_actor_and_of_a_local_working_dir_are_announced(cluster):
    code = """
class Writer:
    def write(self):
        save("detached")

actor = on(1, Writer, name="writer", lifetime="detached").remote()
zmesh.get(actor.write.remote())
input()
zmesh.kill(actor)
"""
    with Project(cluster).start(code) as process:
        logs = pathlib.Path(cluster.hosts.runtime(1))
        until(lambda: any("detached actor wrote" in log.read_text() for log in logs.glob("zmesh/*/detached.log")))
        process.communicate("\n", timeout=120)
    code = "zmesh.init('local', runtime_env={'working_dir': '.'}); zmesh.get(zmesh.remote(save).remote('own'))"
    assert "own stays in host-0:/" in Project(cluster).run(code)


@pytest.mark.expects_warnings("files.not_sent")
def test_a_missing_input_is_explained_in_every_interface(cluster):
    code = """
import traceback

def read(name):
    return open(name).read()

class Reader:
    def __init__(self, name):
        read(name)
    def ready(self):
        pass

assert zmesh.get(on(1, read).remote("settings.txt")) == "17"
executor = zmesh.Executor(1, options={"resources": {"h2": 0.01}})
for call in (
    lambda name: zmesh.get(on(1, read).remote(name)),
    lambda name: zmesh.get(on(1, lambda: zmesh.get(on(2, read).remote(name))).remote()),
    lambda name: zmesh.get(on(1, Reader).remote(name).ready.remote()),
    lambda name: list(zmesh.map(read, [name])),
    lambda name: executor.submit(read, name).result(),
    lambda name: list(executor.map(read, [name])),
):
    try:
        call("recording.bin")
    except Exception:
        text = traceback.format_exc()
        assert "on the host host-" in text and "limit of 16 MiB" in text and "working_dir" in text, text
    else:
        sys.exit(f"no error in line {call.__code__.co_firstlineno}")
"""
    Project(cluster, {"settings.txt": "17", "recording.bin": "x" * 30_000_000}).run(code)


def test_files_come_back_from_a_host_whose_node_was_restarted(cluster):
    project = Project(cluster)
    with project.start("zmesh.get(on(2, save).remote('early')); print(flush=True); input()") as process:
        process.stdout.readline()
        assert cluster.hosts.run(2, [ZMESH, "down"]).returncode == 0
        cluster.up(2, 0, "--resources", '{"h2": 1}')
        cluster.await_members(0, cluster.count)
        _, err = process.communicate("\n", timeout=120)
    assert project.files() == {"early": "task"}
    assert "stay in" not in err


@pytest.mark.parametrize("fault", ["down", "unplugged"])
@pytest.mark.expects_warnings("files.left_on_host")
def test_a_host_that_is_gone_does_not_hang_the_exit_and_is_named(fault):
    with Cluster(3) as cluster:
        project = Project(start(cluster))
        with project.start(
            "zmesh.get([on(h, save).remote(f'of-{h}') for h in (1, 2)]); print(flush=True); input()"
        ) as process:
            process.stdout.readline()
            if fault == "down":
                assert cluster.hosts.run(2, [ZMESH, "down"]).returncode == 0
            else:
                cluster.hosts.link_down(2)
            _, err = process.communicate("\n", timeout=120)
        assert project.files() == {"of-1": "task"}
        copy = err.partition(" in host-2:")[2].partition(",")[0]
        assert tree(copy)["of-2"] == "task", err


CREATE_DATABASE = """
import sqlite3
db = sqlite3.connect(NAME)
db.executescript("pragma journal_mode=wal; create table if not exists t(host)")
db.close()
"""
INSERT_ON_TWO_HOSTS = """
import sqlite3

def insert(host):
    sys.kept = db = sqlite3.connect(NAME)
    db.execute("insert into t values (?)", (host,))
    db.commit()

zmesh.get([on(host, insert).remote(host) for host in (1, 2)])
"""


def rows_in(path):
    with contextlib.closing(sqlite3.connect(path)) as db:
        return db.execute("select * from t").fetchall()


@pytest.mark.expects_warnings("files.several_versions")
@pytest.mark.parametrize(("is_new", "suffix"), [(False, ".db"), (True, ".db"), (False, "")])
def test_the_write_ahead_log_of_each_host_gets_its_database(cluster, is_new, suffix):
    project, name = Project(cluster), f"NAME = 'r{suffix}'"
    project.run(name + CREATE_DATABASE * (not is_new))
    for _ in range(2):
        assert f"r{suffix}" in project.run(name + CREATE_DATABASE * is_new + INSERT_ON_TWO_HOSTS)
    assert rows_in(project.here / f"r{suffix}") == []
    for host in (1, 2):
        databases = [path for path in project.here.glob(f"r.host-{host}*") if path.name[-4:] not in ("-wal", "-shm")]
        assert databases
        assert all(rows_in(path) == [(host,)] for path in databases)


@pytest.mark.expects_warnings("files.conflict")
def test_a_write_ahead_log_that_goes_to_the_cache_gets_its_database(cluster):
    project, name = Project(cluster), "NAME = 'r.db'"
    project.run(name + CREATE_DATABASE)
    err = project.run(name + INSERT_ON_TWO_HOSTS + "kept = open(NAME, 'r+b')\nzmesh.shutdown()")
    returned = re.search(r"kept as (\S+)/host-./r.db", err)[1]
    assert [rows_in(f"{returned}/host-{host}/r.db") for host in (1, 2)] == [[(1,)], [(2,)]]
    assert rows_in(project.here / "r.db") == []
