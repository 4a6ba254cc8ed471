"""The host's cache of runtime environments, and how a worker sets one up."""

import errno
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import sysconfig
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.wheels import wheel
from zmesh._options import archives
from zmesh._options import environments as envs
from zmesh._runtime.files import cache as caches
from zmesh._runtime.files.cache import Cache
from zmesh._runtime.worker import environments, virtual_environments
from zmesh._runtime.worker.environments import Environment
from zmesh.exceptions import NodeDiedError, RuntimeEnvError


@pytest.fixture
def root(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> pathlib.Path:
    monkeypatch.setenv("ZMESH_CACHE_DIR", str(tmp_path / "cache"))
    return tmp_path / "cache"


@pytest.fixture
def process(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Undo a test's changes to this process."""
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(sys, "executable", sys.executable)
    directory, variables = os.getcwd(), dict(os.environ)
    yield
    os.chdir(directory)
    os.environ.clear()
    os.environ.update(variables)


def writes(text: str, built: list[str] | None = None) -> Callable[[str], None]:
    def build(path: str) -> None:
        if built is not None:
            built.append(path)
        os.mkdir(path)
        with open(os.path.join(path, "file"), "w") as file:
            file.write(text)

    return build


def release(cache: Cache) -> None:
    """Release a cache's locks, as the exit of its process would."""
    for fd in cache._used.values():
        os.close(fd)
    cache._used.clear()


def packed(directory: pathlib.Path, *, module: bool = False) -> tuple[str, bytes]:
    return archives.pack(archives.files_of(str(directory), module=module))


# The cache.


def test_concurrent_requests_build_a_cache_entry_once(root: pathlib.Path) -> None:
    built: list[str] = []

    def slow(path: str) -> None:
        writes("x", built)(path)
        time.sleep(0.05)

    threads = [threading.Thread(target=lambda: Cache(str(root)).get("a", slow)) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert built == [str(root / "a")]
    assert (root / "a/file").read_text() == "x"
    assert root.stat().st_mode & 0o777 == 0o700


def test_a_failed_build_is_cleaned_up_and_retried_by_the_next_request(root: pathlib.Path) -> None:
    def fail(path: str) -> None:
        writes("half")(path)
        raise RuntimeEnvError("no")

    with pytest.raises(RuntimeEnvError, match="no"):
        Cache(str(root)).get("a", fail)
    assert not (root / "a").exists()
    assert (pathlib.Path(Cache(str(root)).get("a", writes("whole"))) / "file").read_text() == "whole"


def test_partial_cache_entry_of_a_killed_builder_is_rebuilt(root: pathlib.Path) -> None:
    code = f"""
import os, time
from zmesh._runtime.files.cache import Cache
def make(path):
    os.mkdir(path)
    open(os.path.join(path, "half"), "w").close()
    print("begun", flush=True)
    time.sleep(60)
Cache({str(root)!r}).get("a", make)
"""
    builder = subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE)
    assert builder.stdout is not None
    assert builder.stdout.readline() == b"begun\n"
    builder.send_signal(signal.SIGKILL)
    builder.wait()
    builder.stdout.close()
    Cache(str(root)).get("a", writes("whole"))
    assert sorted(os.listdir(root / "a")) == ["file"]


def test_partial_cache_entry_is_evicted_when_another_entry_is_built(root: pathlib.Path) -> None:
    (root / "half").mkdir(parents=True, mode=0o700)
    root.chmod(0o700)
    (root / "half.lock").touch()
    Cache(str(root)).get("a", writes("x"))
    assert sorted(os.listdir(root)) == ["a", "a.lock", "a.making"]


def test_the_least_recently_used_entry_is_evicted_unless_it_is_in_use(root: pathlib.Path) -> None:
    for name, used_s in (("old", 100), ("older", 50), ("new", 200)):
        first = Cache(str(root))
        first.get(name, writes("12345"))
        release(first)
        os.utime(root / f"{name}.lock", (used_s, used_s))
    user = Cache(str(root))
    user.get("older", writes("never"))  # it is in use from now on
    os.utime(root / "older.lock", (50, 50))
    Cache(str(root), bytes_max=10).get("a", writes("1"))
    assert sorted(name for name in os.listdir(root) if "." not in name) == ["a", "new", "older"]
    release(user)


def test_a_cache_hit_updates_the_time_of_last_use(root: pathlib.Path) -> None:
    Cache(str(root)).get("a", writes("1"))
    os.utime(root / "a.lock", (1, 1))
    Cache(str(root)).get("a", writes("2"))
    assert (root / "a.lock").stat().st_mtime > 1
    assert (root / "a/file").read_text() == "1"


def test_a_cache_that_others_may_write_is_refused(root: pathlib.Path) -> None:
    root.mkdir()
    root.chmod(0o777)
    with pytest.raises(RuntimeEnvError, match=r"chmod 700 on it, or set ZMESH_CACHE_DIR"):
        Cache(str(root)).get("a", writes("x"))


def test_a_disk_error_is_reported_with_advice(root: pathlib.Path) -> None:
    def fail(path: str) -> None:
        raise OSError(28, "No space left on device")

    with pytest.raises(RuntimeEnvError, match=r"No space left on device\. Free some space there, or set"):
        Cache(str(root)).get("a", fail)

    def lost(path: str) -> None:
        raise NodeDiedError("gone")

    with pytest.raises(NodeDiedError):
        Cache(str(root)).get("a", lost)


def test_a_lock_file_that_is_deleted_during_the_wait_is_recreated(root: pathlib.Path) -> None:
    cache = Cache(str(root))
    cache.open_root()
    fd = cache._lock("a.making", caches.fcntl.LOCK_EX)
    waiter = threading.Thread(target=lambda: cache.get("a", writes("x")))
    waiter.start()
    time.sleep(0.02)  # the thread may or may not have opened the file yet; both cases must work
    (root / "a.making").unlink()
    os.close(fd)
    waiter.join(60)
    assert (root / "a.lock").read_text() == "1"


def test_concurrent_requests_for_a_new_cache_entry_do_not_deadlock_on_its_lock(root: pathlib.Path) -> None:
    """Each cache holds its shared lock until all requests have returned."""
    for round_ in range(40):
        caches = [Cache(str(root)) for _ in range(4)]
        threads = [
            threading.Thread(target=cache.get, args=(f"a{round_}", writes("x")), daemon=True) for cache in caches
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(60)
        assert not any(thread.is_alive() for thread in threads)
        for cache in caches:
            release(cache)


def test_environment_variables_select_the_cache_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("ZMESH_CACHE_DIR", raising=False)
    monkeypatch.setenv("XDG_CACHE_HOME", "/x")
    assert caches.cache_root() == "/x/zmesh"
    monkeypatch.setenv("XDG_CACHE_HOME", "")
    monkeypatch.setenv("HOME", "/h")
    assert caches.cache_root() == "/h/.cache/zmesh"


# Setting up an environment.


@pytest.mark.usefixtures("process")
def test_entering_a_runtime_env_sets_env_vars_working_directory_and_import_path(
    root: pathlib.Path, tmp_path: pathlib.Path
) -> None:
    (tmp_path / "wd").mkdir()
    (tmp_path / "wd/run.sh").write_text("echo")
    (tmp_path / "wd/run.sh").chmod(0o755)
    (tmp_path / "mod_of_env.py").write_text("X = 1")
    directory_digest, directory_zip = packed(tmp_path / "wd")
    module_digest, module_zip = packed(tmp_path / "mod_of_env.py", module=True)
    zips = {b"directory": directory_zip, b"module": module_zip}
    description = {
        "id": "1",
        "env_vars": {"OF_ENV": "yes"},
        "working_dir": [directory_digest, b"directory"],
        "py_modules": [[module_digest, b"module"]],
    }
    environment = Environment(zips.__getitem__)
    environment.enter(description)
    assert os.environ["OF_ENV"] == "yes"
    assert os.getcwd() == environment.here["working_dir"] == sys.path[0]
    assert environment.here["py_modules"] == [sys.path[1]]
    assert os.access("run.sh", os.X_OK)
    assert os.stat("run.sh").st_mode & 0o222 == 0
    assert __import__("mod_of_env").X == 1
    environment.enter(description)
    assert sys.path.count(os.getcwd()) == 1
    Environment(lambda oid: b"is not asked").enter(description)  # cached packages are not fetched


@pytest.mark.usefixtures("process", "root")
def test_a_package_with_the_wrong_digest_is_rejected() -> None:
    with pytest.raises(RuntimeEnvError, match="did not arrive as it was sent"):
        Environment(lambda oid: b"other").enter({"id": "1", "working_dir": ["d", b"o"]})


@pytest.mark.usefixtures("process", "root")
def test_a_setup_failure_is_cached_and_later_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    fetched: list[bytes] = []
    environment = Environment(lambda oid: fetched.append(oid) or b"other")  # type: ignore[func-returns-value]
    for _ in range(3):
        with pytest.raises(RuntimeEnvError):
            environment.enter({"id": "1", "working_dir": ["d", b"o"]})
    assert len(fetched) == 1
    monkeypatch.setattr(environments, "monotonic", lambda: time.monotonic() + environments.RETRY_AFTER_S)
    with pytest.raises(RuntimeEnvError):
        environment.enter({"id": "1", "working_dir": ["d", b"o"]})
    assert len(fetched) == 2


@pytest.mark.slow
@pytest.mark.usefixtures("process")
def test_pip_installs_only_the_missing_packages(root: pathlib.Path, tmp_path: pathlib.Path) -> None:
    lines = [wheel(tmp_path, "tiny_of_env"), "numpy", "msgpack"]  # the last two are installed, so no index is needed
    environment = Environment(lambda oid: b"")
    environment.enter({"id": "1", "pip": list(envs.requirements(lines))})
    assert __import__("tiny_of_env").VALUE == 7
    (venv,) = [name for name in os.listdir(root) if name.startswith("venv-") and "." not in name]
    assert sys.path[0] == virtual_environments.site_packages(str(root / venv))
    assert not any(name.startswith("numpy") for name in os.listdir(sys.path[0]))
    assert os.environ["PATH"].startswith(str(root / venv / "bin"))


@pytest.mark.slow
@pytest.mark.usefixtures("process", "root")
def test_the_error_of_a_failed_installation_includes_pip_output(tmp_path: pathlib.Path) -> None:
    broken = tmp_path / "broken-1.0-py3-none-any.whl"
    broken.write_bytes(b"no zip")
    with pytest.raises(RuntimeEnvError, match=r"(?s)could not install .*broken.*with code 1. Its output:.*is invalid"):
        Environment(lambda oid: b"").enter({"id": "1", "pip": list(envs.requirements([str(broken)]))})


def enter_pip(lines, **variables):
    Environment(lambda oid: b"").enter({"id": "1", "pip": list(envs.requirements(lines)), "env_vars": variables})


def value_in_subprocess():
    return subprocess.check_output(
        [sys.executable, "-P", "-c", "import tiny, zmesh; print(tiny.VALUE)"], text=True
    ).strip()


@pytest.mark.slow
@pytest.mark.usefixtures("process", "root")
def test_env_vars_select_the_source_of_pip_packages(tmp_path):
    for source in ("public", "private"):
        (tmp_path / source).mkdir()
        wheel(tmp_path / source, body=f"VALUE = {source!r}")
        enter_pip(["tiny"], PIP_NO_INDEX="1", PIP_FIND_LINKS=str(tmp_path / source))
        assert value_in_subprocess() == source


@pytest.mark.slow
@pytest.mark.usefixtures("process", "root")
def test_a_version_that_cannot_replace_an_imported_one_is_an_error(tmp_path):
    with pytest.raises(RuntimeEnvError, match=r"pluggy \S+ instead of the runtime_env's 0\.1"):
        enter_pip([wheel(tmp_path, "pluggy", "0.1"), wheel(tmp_path, "lz4", "0.1"), wheel(tmp_path, "ruff", "0.1")])


def test_only_env_vars_that_affect_pip_require_a_separate_installation():
    def name(**variables):
        key, _ = virtual_environments.virtual_environment(["tiny==${WANTED}"], "", variables)
        return key

    assert name() == name(SEED="1")
    assert len({name(), name(WANTED="1"), name(PIP_PRE="1"), name(CFLAGS="-O0")}) == 4


@pytest.mark.slow
@pytest.mark.usefixtures("process", "root")
@pytest.mark.parametrize("in_file", [False, True])
def test_settings_of_pip_cannot_redirect_the_installation(tmp_path, in_file):
    elsewhere = str(tmp_path / "elsewhere")
    settings = {"user": "1", "dry_run": "1", "target": elsewhere, "prefix": elsewhere, "root": elsewhere}
    os.environ["PYTHONUSERBASE"] = elsewhere
    if in_file:
        (tmp_path / "pip.conf").write_text("\n".join(["[install]", *map("=".join, settings.items())]))
        settings = {"config_file": str(tmp_path / "pip.conf")}
    os.environ.update({f"PIP_{name.upper()}": value for name, value in settings.items()})
    enter_pip([wheel(tmp_path)])
    assert value_in_subprocess() == "7"
    assert not os.path.exists(elsewhere)


def test_packages_are_installed_where_this_python_build_looks_for_them():
    assert virtual_environments.site_packages(sys.prefix) == sysconfig.get_path("purelib", "venv")


@pytest.mark.parametrize("is_large", [False, True])
@pytest.mark.parametrize(
    "form",
    [
        "{path}",
        "{path}[a,b]",
        "{path} ; os_name != 'nt'",
        "{url}",
        "tiny @ {url}",
        "tiny[a]@{url}#egg=tiny ; os_name != 'nt'",
    ],
)
def test_a_rebuilt_wheel_changes_the_cache_key(tmp_path, monkeypatch, form, is_large):
    if is_large:
        monkeypatch.setattr(archives, "PACKAGE_BYTES_MAX", 1)
    (tmp_path / "my wheels").mkdir()
    path = pathlib.Path(wheel(tmp_path / "my wheels"))
    lines = [form.format(path=path, url=path.as_uri())]
    before, built_at = envs.requirements(lines), path.stat().st_ctime_ns
    assert envs.requirements(lines) == before
    while path.stat().st_ctime_ns == built_at:
        wheel(path.parent, body="VALUE = 8\n")
    assert envs.requirements(lines) != before


@pytest.fixture(params=[0, errno.ENOSYS, errno.ENOLCK], ids=["flock", "ENOSYS", "ENOLCK"])
def any_file_system(request, monkeypatch):
    def unsupported(*arguments):
        raise OSError(request.param, os.strerror(request.param))

    if request.param:
        monkeypatch.setattr(caches.fcntl, "flock", unsupported)
        monkeypatch.setattr(os, "link", unsupported)


@pytest.mark.usefixtures("any_file_system")
@pytest.mark.parametrize("damage", [shutil.rmtree, lambda path: os.unlink(f"{path}/file")])
def test_cache_entry_with_missing_files_is_rebuilt(root, damage):
    damage(Cache(str(root)).get("a", writes("first")))
    for text in ("second", "third"):
        assert pathlib.Path(Cache(str(root)).get("a", writes(text)), "file").read_text() == "second"


@pytest.mark.usefixtures("any_file_system")
def test_concurrent_builders_agree_on_one_cache_entry(root):
    def slow(path):
        writes("x")(path)
        time.sleep(0.05)

    with ThreadPoolExecutor(8) as pool:
        (path,) = set(pool.map(lambda _: Cache(str(root)).get("a", slow), range(8)))
    assert {file.resolve() for file in root.rglob("file")} == {pathlib.Path(path, "file").resolve()}


@pytest.mark.usefixtures("any_file_system")
@pytest.mark.parametrize("is_root", [False, True])
def test_working_dir_copy_is_complete_and_adding_files_to_it_leaves_the_original_unchanged(
    tmp_path, monkeypatch, is_root
):
    monkeypatch.setattr(os, "access", lambda path, mode: is_root)
    (tmp_path / "a").mkdir()
    writes("x")(str(tmp_path / "a/sub"))
    caches.copy_tree(str(tmp_path / "a"), str(tmp_path / "b"))
    (tmp_path / "b/sub/new").touch()
    assert (tmp_path / "b/sub/file").read_text() == "x"
    assert os.listdir(tmp_path / "a/sub") == ["file"]


def test_unused_working_copies_do_not_accumulate(root):
    Cache(str(root)).get("work-in-use", writes("x"))
    for number in range(2 * caches.WORKING_COPIES_MAX):
        cache = Cache(str(root))
        cache.get(f"work-{number}", writes("x"))
        release(cache)
    assert len(list(root.glob("*/file"))) == caches.WORKING_COPIES_MAX + 1
    assert (root / "work-in-use/file").exists()
