"""The guard of hosts with limits, in a worker of this machine, and the decisions of the fence."""

import errno
import linecache
import os
import signal
import socket
import sqlite3
import subprocess
import sys
import threading
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

import zmesh
from tests.until import until
from zmesh._runtime.share import fence, settings, temporary_files, worker
from zmesh._runtime.share.export import outside
from zmesh._runtime.share.fence import Fence
from zmesh._runtime.share.protocol import ExplainedError
from zmesh._runtime.share.settings import Share
from zmesh._runtime.share.supervisor import SOURCES_MAX, Rules, Supervisor
from zmesh._runtime.share.zones import Zone, Zones
from zmesh._system import mounts, seccomp
from zmesh.exceptions import ConfigError, RuntimeEnvError

LAPTOP = Fence(
    {"/Users": ["me", "you"], "/Users/me": ["work", "in.csv"], "/Volumes": ["disk"], "/data": None},
    "/Users/me",
    ["/tmp"],
    [],
    {},
    ["/Users/me/work/a b"],
    "ZMESH_SHARE",
)
SHARE = Share({"/Users/me/work/p": (0, 0, False)}, {}, [], fence=LAPTOP)


@pytest.fixture(scope="module")
def _mesh():
    zmesh.init(num_cpus=1)
    yield
    zmesh.shutdown()


@pytest.fixture
def guarded(_mesh, tmp_path):
    """Calls a function in a new guarded worker, in a snapshot that has the files `in` and `db`."""
    project = tmp_path / "files-0/Users/me/work/p"
    project.mkdir(parents=True)
    (project / "in").write_text("text")
    with sqlite3.connect(project / "db") as database:
        database.execute("create table t (x)")
    database.close()

    @zmesh.remote(max_calls=1, max_retries=0)
    def task(function):
        os.chdir(project)
        worker.shared.guard(SHARE, [*SHARE.roots], "The limit", str(tmp_path))
        return function()

    yield lambda function: zmesh.get(task.remote(function))
    assert sorted(os.listdir(project)) == ["db", "in"]
    assert (project / "in").read_text() == "text"


@pytest.mark.parametrize(
    "script",
    [
        *("echo x >out", "echo x >>in", "exec 3<>in", "rm -f in", "mv in /tmp/moved", "mkdir d", "touch in"),
        *("chmod 0 in", "ln in hard", "ln -s in soft", "truncate -s0 in", "mkfifo pipe", "cd ..; echo x >p/out"),
        *("find . -delete", "ln -s $PWD ../../../../../../link$$; echo x >../../../../../../link$$/out"),
    ],
)
def test_an_ignored_write_of_a_subprocess_fails_the_task(guarded, script):
    with pytest.raises(OSError, match=r"/Users/me/work/p/\w+ cannot be written. The limit"):
        guarded(lambda: subprocess.run(script, shell=True, capture_output=True, check=False).returncode)


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("/Users/me/work/p/in", "cannot be reached by that path. The limit"),
        ("//Users/me/../me/work/p/" + "long/" * 200, "cannot be reached"),
        ("/Users/me/work/q/\udcff", "Add /Users/me/work to"),
        ("/data/x", "Add /data to"),
    ],
)
def test_so_does_a_look_at_the_programs_paths_in_another_thread(guarded, path, expected):
    def look():
        (thread := threading.Thread(target=os.path.exists, args=[path])).start()
        thread.join()

    with pytest.raises(PermissionError, match=expected):
        guarded(look)


def test_only_the_programs_own_source_may_be_looked_for(guarded):
    def look(name):
        linecache.cache["/Users/me/work/p/helper.py"] = 0, None, [], ""
        return os.path.exists(os.path.realpath(f"/Users/me/work/p/{name}.py"))

    assert guarded(lambda: look("helper")) is False
    with pytest.raises(PermissionError, match=r"local_settings\.py cannot be reached"):
        guarded(lambda: look("local_settings"))


def test_a_worker_that_looks_for_too_many_sources_is_refused(guarded):
    def look():
        for path in (f"/Users/me/work/p/{number}.py" for number in range(SOURCES_MAX + 1)):
            linecache.cache[path] = 0, None, [], ""
            os.path.exists(path)

    with pytest.raises(PermissionError, match=rf"/{SOURCES_MAX}\.py cannot be reached"):
        guarded(look)


@pytest.mark.parametrize("target", ["/data/x", "../" * 20 + "data/x"])
def test_so_does_a_link_to_them(guarded, tmp_path_factory, target):
    link = tmp_path_factory.mktemp("links") / "link"
    with pytest.raises(PermissionError, match="Add /data to"):
        guarded(lambda: subprocess.getoutput(f"ln -s {target} {link}"))


def test_right_uses_pass_and_are_reported(guarded):
    def work():
        os.makedirs(".", exist_ok=True)
        with pytest.raises(OSError, match="Read-only"):
            os.mkdir("__pycache__")
        rows = sqlite3.connect("db").execute("select * from t").fetchall()
        probes = [os.path.exists(path) for path in ("absent", "/Users/me/nltk_data")]
        with worker.shared.unguarded():
            Path("new").touch(), os.remove("new")
        text = subprocess.check_output(["cat", "in"])
        return (
            rows,
            probes,
            text,
            {os.path.basename(path): opened for path, opened in worker.shared.take_used().items()},
        )

    *values, used = guarded(work)
    assert values == [[], [False] * 2, b"text"]
    assert (used["in"], used["absent"], "new" in used) == (True, False, False)


def supervisor():
    """Return that of this worker."""
    siblings = [one for one in psutil.Process().parent().children() if os.getsid(one.pid) == one.pid]
    return max(siblings, key=lambda one: (one.create_time(), one.pid))


def test_the_supervisor_ends_with_the_last_process(guarded):
    def start_daemon():
        daemon = subprocess.Popen(["sleep", "1000"], start_new_session=True)
        return os.getpid(), daemon.pid, supervisor().pid

    own, daemon, pid = guarded(start_daemon)
    try:
        until(lambda: not psutil.pid_exists(own))
        assert psutil.pid_exists(pid)
    finally:
        os.kill(daemon, signal.SIGKILL)
    until(lambda: not psutil.pid_exists(pid))


def test_the_supervisor_of_a_worker_that_has_exited_ends_quietly():
    ours, theirs = socket.socketpair()
    theirs.close()
    with ours:
        assert Supervisor(ours, ours).serve() is None


def test_a_task_fails_if_its_supervisor_has_died(guarded):
    def work():
        supervisor().kill()
        until(lambda: not os.path.exists("in"))

    with pytest.raises((OSError, zmesh.exceptions.WorkerCrashedError)):
        guarded(work)


@pytest.mark.usefixtures("_mesh")
def test_without_a_guard_only_a_program_without_a_fence_runs():
    @zmesh.remote(max_calls=1)
    def task(share):
        seccomp.why_unavailable = lambda: "that needs Linux"
        worker.shared.guard(share, [*share.roots], "The limit")
        return 1

    with pytest.raises(RuntimeEnvError, match=r"(?s)that needs Linux.*export ZMESH_PER_HOST=/"):
        zmesh.get(task.remote(SHARE))
    assert zmesh.get(task.remote(SHARE._replace(fence=()))) == 1


@pytest.mark.parametrize(
    ("path", "is_directory", "expected"),
    [
        ("/Users/me/work/slides/2/a", False, "/Users/me/work"),
        ("/Users/me/new", True, "/Users/me/new"),
        ("/Users/me/in.csv", False, ""),
        ("/Users/me/Library/Caches/tool/models/a", False, "/Users/me/Library/Caches/tool"),
        ("/Users/me", True, ""),
        ("/Users/you/data/a", False, "/Users/you/data"),
        ("/Volumes/disk/a/b", False, "/Volumes/disk"),
        ("/Volumes/a", False, "/Volumes"),
        ("/data/a/b", False, "/data"),
        ("/tmp/tmpabc/a", False, "/tmp"),
    ],
)
def test_the_advice_names_the_highest_directory_that_may_be_shared(path, is_directory, expected):
    assert LAPTOP.directory_to_add(path, is_directory=is_directory) == expected


def test_the_line_keeps_what_is_named_already():
    assert LAPTOP.line_to_add("/data") == "export ZMESH_SHARE='/Users/me/work/a b:/data'"
    assert LAPTOP.line_to_add("/Users/me/work") == "export ZMESH_SHARE=/Users/me/work"
    assert LAPTOP._replace(setting="share").line_to_add("/d") == "zmesh.init(share=['/Users/me/work/a b', '/d'])"


def test_a_directory_cannot_be_both_shared_and_each_hosts_own(tmp_path, monkeypatch):
    monkeypatch.setenv("ZMESH_PER_HOST", str(tmp_path))
    with pytest.raises(ConfigError, match="both shared and"):
        settings.describe([tmp_path], is_fenced=True)


def test_hosts_learn_only_the_names_in_the_fence(tmp_path, monkeypatch):
    home = tmp_path / "home"
    for name in ".ssh/key", "data/a", "project/b", "../elsewhere/c":
        (home / name).parent.mkdir(parents=True), (home / name).touch()
    (home / "keys").symlink_to(".ssh"), (home / "link").symlink_to("project")
    share = Share({f"{home}/project": ()}, {}, [], fence=Fence({str(home): []}, str(home), [], [], {}, [], "share"))

    def look(name):
        try:
            return outside.look_up(share, os.fsencode(f"{home}/{name}"))
        except OSError as error:
            return "refused" if isinstance(error, ExplainedError) else errno.errorcode[error.errno]

    expected = {"data": True, "absent": False, "data/a": "refused", "link": os.fsencode(home / "project")}
    expected |= {".ssh": False, ".ssh/key": False, "keys": "refused", "keys/key": False, "../elsewhere": "EINVAL"}
    assert {name: look(name) for name in expected} == expected
    assert outside.look_up(share, os.fsencode(tmp_path / "elsewhere")) is False


def test_the_newest_temporary_files_are_announced_at_once(tmp_path, monkeypatch):
    monkeypatch.setattr(temporary_files, "FILES_MAX", 3)
    watcher = temporary_files.Watcher(LAPTOP._replace(temporary=[str(tmp_path)]))
    (tmp_path / ".hidden").touch(), (tmp_path / "torchinductor_me").mkdir()
    assert watcher.current().files == {}
    for number in range(3):
        (tmp_path / str(number)).touch()
        assert watcher.current().files[f"{tmp_path}/{number}"] == [False, True]
    assert watcher.current() is watcher.current()
    until(lambda: os.utime(tmp_path) or os.stat(tmp_path).st_ctime_ns > os.stat(tmp_path / "2").st_ctime_ns)
    (tmp_path / "directory").mkdir()
    assert [*map(os.path.basename, watcher.current().files)] == ["1", "2", "directory"]
    monkeypatch.setattr(temporary_files, "SCAN_CREDIT_S", -1000)
    (tmp_path / "late").touch()
    assert f"{tmp_path}/late" not in watcher.current().files
    monkeypatch.undo()
    assert f"{tmp_path}/late" in watcher.current().files


@pytest.mark.parametrize(("source", "expected"), [("server:/a /", Zone.OWN), ("server:/b /", Zone.FENCED)])
def test_a_network_file_system_that_both_machines_mount_is_not_fenced(monkeypatch, source, expected):
    monkeypatch.setattr(mounts, "network_mounts", lambda: dict.fromkeys(["/data", "/Volumes/disk"], source))
    network = dict.fromkeys(["/data", "/Volumes/disk"], "server:/a /")
    zones = Zones(SHARE._replace(fence=LAPTOP._replace(network=network)), [*SHARE.roots], [])
    assert [zones.find(path)[0] for path in ("/data/x", "/Volumes/disk/x")] == [expected] * 2
    assert zones.find("/Volumes/other")[0] == Zone.FENCED


def test_a_hosts_editable_packages_and_the_directories_of_its_variables_are_its_own(monkeypatch):
    monkeypatch.setitem(sys.modules, "__editable___x_finder", SimpleNamespace(MAPPING={"x": "/data/src/x"}))
    monkeypatch.setenv("HF_HOME", "/data/models"), monkeypatch.setenv("INPUT", "/data/input")
    zones = Zones(SHARE, [*SHARE.roots], [])
    found = [zones.find(f"/data/{name}/a")[0] for name in ("src/x", "models", "input")]
    assert found == [Zone.OWN, Zone.OWN, Zone.FENCED]


def test_the_way_to_the_cache_may_lead_through_a_temporary_directory_of_the_user(tmp_path):
    fence = LAPTOP._replace(tops={str(tmp_path): ["input"]}, temporary=[str(tmp_path.parent)])
    rules = Rules(SHARE._replace(fence=fence), [], [f"{tmp_path}/cache"], "The limit", "", "")
    rules.fence_files({str(tmp_path): (True, False)})
    assert rules.check(str(tmp_path), seccomp.Use.EXAMINE) == ""
    assert "is not shared" in rules.check(str(tmp_path), seccomp.Use.LIST)


def test_an_old_temporary_file_is_new_once_it_has_been_rewritten(tmp_path, monkeypatch):
    monkeypatch.setattr(temporary_files, "RECHECK_S", 0)
    (file := tmp_path / "input").touch()
    watcher = temporary_files.Watcher(LAPTOP._replace(temporary=[str(tmp_path)]))
    watcher._began_ns = file.stat().st_ctime_ns + 1
    assert watcher.current().files == {str(file): [False, False]}
    until(lambda: file.write_text("x") and file.stat().st_ctime_ns >= watcher._began_ns)
    assert watcher.current().files == {str(file): [False, True]}


def test_rewriting_makes_a_temporary_file_one_of_the_newest(tmp_path, monkeypatch):
    monkeypatch.setattr(temporary_files, "FILES_MAX", 1)
    (file := tmp_path / "input").touch()
    (newer := tmp_path / "other").touch()
    watcher = temporary_files.Watcher(LAPTOP._replace(temporary=[str(tmp_path)]))
    watcher._began_ns = newer.stat().st_ctime_ns + 1
    assert watcher.current().files == {str(newer): [False, False]}
    until(lambda: file.write_text("x") and file.stat().st_ctime_ns >= watcher._began_ns)
    assert until(lambda: watcher.current().files == {str(file): [False, True]})


def test_the_neighbours_of_a_project_in_a_system_directory_are_fenced(monkeypatch):
    monkeypatch.setattr(settings, "is_project", lambda path: path.startswith("/usr/"))
    assert settings._around(["/usr/lib/lab/code", "/opt/app"]) == ["/usr/lib"]
    tops = fence.describe(["/usr/lib/lab/code"], ["/usr/lib", os.path.expanduser("~/work")], [], "share").tops
    assert ("/usr/lib" in tops, os.path.expanduser("~/work") in tops) == (True, False)


def test_the_commands_on_a_hosts_path_keep_their_libraries(tmp_path, monkeypatch):
    (tmp_path / "conda/lib").mkdir(parents=True)
    monkeypatch.setenv("PATH", f"{tmp_path}/conda/bin")
    zones = Zones(SHARE._replace(fence=LAPTOP._replace(tops={str(tmp_path): ["conda"]})), [*SHARE.roots], [])
    found = [zones.find(f"{tmp_path}/conda/{name}/a")[0] for name in ("bin", "lib", "data")]
    assert found == [Zone.OWN, Zone.OWN, Zone.FENCED]
