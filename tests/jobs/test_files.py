"""A job's files on their way to a copy and back, without a mesh."""

import contextlib
import errno
import fcntl
import os
import random
import shutil
import sqlite3
import time
from pathlib import Path

import pytest

from tests.until import until
from zmesh._base import stamps
from zmesh._jobs import directories, downloads
from zmesh._jobs.job_table import JobTable
from zmesh._jobs.record import IN_PLACE, SENT, Directory, Order, Record, Upload
from zmesh._replication.table import Member
from zmesh._runtime.files.changes import Change, Kind
from zmesh._runtime.files.jobs import chunks, copies, manifest, selection
from zmesh._runtime.files.jobs.placing import Download
from zmesh._runtime.share import settings
from zmesh._runtime.share.export.tree import Tree
from zmesh.exceptions import ConfigError, MeshError

SEEDS = int(os.environ.get("ZMESH_SEEDS", "40"))


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.setenv("ZMESH_CACHE_DIR", str(tmp_path / "cache"))
    monkeypatch.setattr(selection, "CHUNK_BYTES", 4)
    monkeypatch.setattr(downloads.hosts, "BATCH_BYTES", 3)
    monkeypatch.setattr(os, "fsync", lambda fd: None)
    (tmp_path / "project").mkdir()
    return tmp_path / "project"


def select(project):
    return selection.Selection(Tree(settings.describe([project]), []), [str(project)], ())


def upload(project):
    """Return the entries of a project, and the chunks that the store lacked."""
    selected = select(project)
    name, pieces = selected.describe(lambda nbytes: None)
    new = chunks.missing(pieces)
    chunks.write(map(selected.read, new))
    return manifest.decode(selected.read(name))[str(project)], new


def send(project, job="job"):
    """Return the directory in which a job would run."""
    entries, _ = upload(project)
    return Path(copies.create(job, 0, str(project), {str(project): False}, entries, is_mounted=False) + str(project))


def fetch(project, job="job"):
    """Return the obstacles, and the new folder if there are any."""
    outcome = copies.find(job)
    with contextlib.ExitStack() as cleanup:
        download = Download(outcome, str(project), cleanup)
        for change, offset, length in downloads._parts([one for one in outcome.changes if one.kind is Kind.FILE]):
            download.append(change, *copies.read(outcome.copy, [(change.name, change.metadata, offset, length)]))
        if obstacles := list(download.obstacles()):
            return obstacles, Path(download.set_aside("aside"))
        download.apply()
    return [], None


def contents(top):
    found = {}
    for folder, folders, files in os.walk(top):
        for path in (Path(folder, name) for name in folders + files):
            is_file = not path.is_symlink() and path.is_file()
            value = (path.read_bytes(), path.stat().st_mode) if is_file else path.is_symlink() and os.readlink(path)
            found[str(path.relative_to(top))] = value
    return found


def edit(top, seed, count):
    """Make the same random changes to any equal tree."""
    rng = random.Random(seed)
    for _ in range(count):
        path = top.joinpath(*rng.choices("abc", k=rng.randint(1, 3)))
        other, data = top.joinpath(*rng.choices("abc", k=rng.randint(1, 2))), rng.randbytes(rng.choice([0, 3, 4, 9]))
        action = rng.choice(["write", "write", "append", "mkdir", "mkdir", "remove", "rename", "link", "chmod"])
        if any(parent.is_symlink() for parent in (*path.parents, *other.parents)):
            continue
        with contextlib.suppress(OSError):
            if action == "remove":
                shutil.rmtree(path) if path.is_dir() and not path.is_symlink() else path.unlink()
            elif action == "rename":
                path.rename(other)
            elif action == "mkdir":
                path.mkdir(parents=True)
            elif action == "link":
                path.symlink_to(rng.choice("abc"))
            elif action == "chmod" and path.is_file() and not path.is_symlink():
                path.chmod(path.stat().st_mode ^ 0o100)
            elif action != "chmod" and not path.is_symlink():
                with path.open(action[0] + "b") as file:
                    file.write(data)
                os.utime(path, ns=(rng.getrandbits(60),) * 2)


def test_a_fetch_gives_what_the_command_would_have_done_here(project):
    for seed in range(SEEDS):
        (here := project / str(seed)).mkdir()
        edit(here, seed, 25)
        copy = send(here, str(seed))
        assert contents(copy) == contents(here), seed
        edit(copy, -seed - 1, 12)
        assert (fetch(here, str(seed)), contents(here)) == (([], None), contents(copy)), seed
        assert (fetch(here, str(seed)), contents(here)) == (([], None), contents(copy)), seed


def test_a_fetch_loses_neither_the_users_changes_nor_the_jobs(project):
    def data(tree, before):
        """The contents of the files and links that differ, without their modes."""
        plain = [{name: one[0] if type(one) is tuple else one for name, one in each.items()} for each in (tree, before)]
        return {name: one for name, one in plain[0].items() if one is not False and plain[1].get(name) != one}

    conflicts = 0
    for seed in range(SEEDS):
        (here := project / str(seed)).mkdir()
        edit(here, seed, 25)
        copy, sent = send(here, str(seed)), contents(here)
        edit(copy, -seed - 1, 8)
        edit(here, seed + 10**6, 8)
        mine = contents(here)
        obstacles, folder = fetch(here, str(seed))
        assert data(contents(copy), sent).items() <= data(contents(folder or here), {}).items(), seed
        if obstacles:
            conflicts += 1
            shutil.rmtree(folder)
            assert contents(here) == mine, seed
        else:
            assert data(mine, sent).items() <= data(contents(here), {}).items(), seed
    assert 0 < conflicts < SEEDS


def test_a_second_upload_reads_and_sends_only_what_has_changed(project, monkeypatch):
    (project / "a").write_bytes(b"1111222233")
    (project / "b").write_bytes(b"4444")
    monkeypatch.setattr(selection, "SETTLED_NS", 0)
    assert len(upload(project)[1]) == 4
    time.sleep(0.02)
    times = (project / "a").stat().st_atime_ns, (project / "a").stat().st_mtime_ns
    (project / "a").write_bytes(b"1111xxxx33")
    os.utime(project / "a", ns=times)
    read, real = [], selection._read
    monkeypatch.setattr(selection, "_read", lambda path, *rest: read.append(path) or real(path, *rest))
    assert (upload(project)[1], read) == ({manifest.chunk_of(b"xxxx")}, [str(project / "a")])


def test_a_file_may_grow_during_the_upload_but_not_change(project):
    (project / "log").write_bytes(b"12")
    selected = select(project)
    (project / "log").write_bytes(b"123")
    _, (piece,) = selected.describe(lambda nbytes: None)
    assert selected.read(piece) == b"12"
    (project / "log").write_bytes(b"x23")
    with pytest.raises(ConfigError, match="log has changed during the upload"):
        selected.read(piece)


def test_environments_and_ignored_files_stay_where_they_are(project):
    for name in ("venv/pyvenv.cfg", "__pycache__/a.pyc", "big", ".hidden", "listed"):
        (project / name).parent.mkdir(exist_ok=True)
        (project / name).write_text("mine")
    (project / ".zmeshignore").write_text("big")
    (project / ".gitignore").write_text("listed")
    copy = send(project)
    assert sorted(contents(copy)) == [".gitignore", ".hidden", ".zmeshignore", "listed"]
    (copy / "venv").mkdir()
    (copy / "venv/pyvenv.cfg").write_text("the job's")
    assert fetch(project) == ([], None)
    (copy / "big").write_text("the job's")
    assert fetch(project)[0] == ["big is new here, or hidden from jobs as by .zmeshignore"]
    assert (project / "big").read_text() == (project / "venv/pyvenv.cfg").read_text() == "mine"


def test_links_that_leave_the_directories(project):
    (project.parent / "outside").write_text("outside")
    (project / "file").symlink_to("../outside")
    (project / "absolute").symlink_to(project / "file2")
    copy = send(project)
    assert ((copy / "file").read_text(), (copy / "absolute").readlink()) == ("outside", copy / "file2")
    (copy / "new").symlink_to(copy / "file")
    assert (fetch(project), (project / "new").readlink()) == (([], None), project / "file")
    (copy / "file").write_text("changed")
    assert fetch(project)[0] == ["file has changed here"]
    (project / "up").symlink_to("..")
    with pytest.raises(ConfigError, match="up leaves the shared directories"):
        select(project)


def test_git_and_other_directories_are_not_changed(project):
    (project / ".git").mkdir()
    (project / ".git/index").write_text("mine")
    copy = send(project)
    (copy / ".git/index").write_text("refreshed")
    assert (fetch(project), (project / ".git/index").read_text()) == (([], None), "mine")
    (copy / ".git/hook").write_text("run")
    (copy.parent / "beside").write_text("x")
    obstacles, folder = fetch(project)
    beside = project.parent / "beside"
    assert obstacles == [f"{beside} is outside the job's directories", ".git/hook is in .git", ".git/index is in .git"]
    assert Path(f"{folder}{beside}").read_text() == "x"


@pytest.mark.parametrize("open_side", ["job", "user"])
def test_a_database_is_never_mixed_with_another_ones_log(project, open_side):
    with contextlib.closing(sqlite3.connect(project / "db")) as database:
        database.executescript("pragma journal_mode=wal; create table t(x)")
    copy = send(project)
    closed, opened = (project, copy) if open_side == "job" else (copy, project)
    with contextlib.closing(sqlite3.connect(closed / "db")) as database:
        database.executescript("insert into t values (1)")
    with contextlib.closing(sqlite3.connect(opened / "db")) as database:
        database.executescript("insert into t values (2)")
        assert [obstacle.split()[0] for obstacle in fetch(project)[0]] == ["db"]


def test_chunks_are_evicted_by_age_and_never_while_in_use(project, monkeypatch):
    ages = {b"new": 0, b"old": chunks.IN_USE_S + 60, b"ancient": chunks.KEPT_S + 60}
    chunks.write(ages)
    for data, age_s in ages.items():
        os.utime(os.path.join(chunks.directory(), manifest.chunk_of(data)[0]), (time.time() - age_s,) * 2)

    def stored():
        return sorted(path.read_bytes() for path in Path(chunks.directory()).iterdir())

    usage = shutil.disk_usage(project)._replace(total=1000, free=500)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage)
    assert (chunks.capacity(), chunks.capacity(keeps_recent=False)) == (510, 513)
    chunks.evict()
    assert stored() == [b"new", b"old"]
    with pytest.raises(OSError, match="needs 600 bytes"):
        chunks.evict(600)
    assert stored() == [b"new"]


def test_a_damaged_chunk_is_refused_and_sent_again(project):
    (project / "a").write_bytes(b"1111")
    entries, (piece,) = upload(project)
    Path(chunks.directory(), piece[0]).write_bytes(b"0000")
    with pytest.raises(Exception, match="was damaged"):
        copies.create("job", 0, str(project), {str(project): False}, entries, is_mounted=True)
    assert (send(project) / "a").read_bytes() == b"1111"


def test_a_download_that_cannot_fit_is_refused_before_it_starts(project, monkeypatch):
    (send(project) / "large").write_bytes(bytes(100))
    usage = shutil.disk_usage(project)._replace(free=99)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage)
    with pytest.raises(OSError, match="they need 100 bytes"):
        fetch(project)
    assert contents(project) == {}


def test_without_namespaces_the_paths_of_a_command_lead_into_the_copy():
    command = "cat /p/a '/data' /p2 host:/p >/p"
    moved = {"/p": "/c/p", "/data": "/c/data"}
    assert directories._with_paths_of_copy(command, moved) == "cat /c/p/a '/c/data' /p2 host:/p >/c/p"


@pytest.mark.parametrize(
    ("state", "had_it", "change", "is_here"),
    [
        (SENT, True, "touched", True),
        (SENT, True, "replaced", False),
        (IN_PLACE, True, "replaced", True),
        (IN_PLACE, False, "", True),
        (IN_PLACE, False, "touched", False),  # it may be a clone
    ],
)
def test_a_host_uses_only_the_very_directory(project, state, had_it, change, is_here):
    directory = Directory(str(project), state, False, stamps.stamp(str(project))[1:], [os.uname().nodename] * had_it)
    time.sleep(0.02)
    if change == "touched":
        (project / "new").touch()
    elif change == "replaced":
        project.rename(project.with_name("old"))
        project.mkdir()
    assert directories._is_here(directory) == is_here


def test_a_job_is_not_placed_on_a_host_without_room_for_its_files():
    table, member = JobTable("a"), Member({"CPU": 1.0}, {"CPU": 1.0})
    table.merge([Record(Order("job", "", "true", upload=Upload("/project", [], [], unfit=["a"])))])
    table.step({"a": member}, [], 0.0)
    assert (table.records["job"].node, "with room for its files" in table.records["job"].why) == ("", True)


def test_a_job_never_starts_in_the_copy_of_an_earlier_one_with_its_id(project, monkeypatch):
    monkeypatch.setattr(copies.Cache, "get", in_another_process(copies.Cache.get))
    for text in "old", "new":
        (project / "script").write_text(text)
        copy = send(project)
        assert (copy / "script").read_text() == text
    (copy / "result").write_text("unfetched")
    with pytest.raises(MeshError, match="earlier job with this ID"):
        send(project)


def in_another_process(get):
    def get_and_release(cache, name, build):
        path = get(cache, name, build)
        os.close(cache._used.pop(name))
        return path

    return get_and_release


def test_submodules_are_protected_but_may_refresh_their_index(project):
    for name in ".git/index", ".git/modules/x/index", "vendor/.git/config":
        (project / name).parent.mkdir(parents=True, exist_ok=True), (project / name).write_text("mine")
    copy = send(project)
    (copy / ".git/index").write_text("refreshed"), (copy / ".git/modules/x/index").write_text("refreshed")
    assert fetch(project) == ([], None)
    (copy / "vendor/.git/config").write_text("changed")
    assert "vendor/.git/config is in .git" in fetch(project)[0]


def test_a_download_changes_only_what_the_job_was_given(project, monkeypatch):
    upload = Upload(str(project), [], [Directory(str(project), SENT)])
    assert downloads._trusted([str(project), "/home"], upload) == {str(project): False}
    assert downloads._trusted([str(project), "/home", "/etc"], None) == {str(project): False}
    copy = send(project)
    (copy / ".profile").write_text("run")
    monkeypatch.setenv("HOME", str(project))
    assert fetch(project)[0] == [".profile is hidden in your home directory"]


def test_downloads_into_one_directory_take_turns(project):
    send(project)
    with contextlib.ExitStack() as cleanup, Download(copies.find("job"), str(project), cleanup).alone():
        cleanup.callback(os.close, fd := os.open(project, os.O_RDONLY))
        with pytest.raises(BlockingIOError):
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)


def test_a_download_goes_on_where_directories_cannot_be_locked(project, monkeypatch):
    def refuse(fd, operation):
        raise OSError(errno.ENOLCK, "No locks available")

    send(project)
    with contextlib.ExitStack() as cleanup:
        download = Download(copies.find("job"), str(project), cleanup)
        monkeypatch.setattr(fcntl, "flock", refuse)
        with download.alone():
            assert list(download.obstacles()) == []


def test_nothing_is_downloaded_through_a_link_that_the_job_has_created(project):
    (outside := project.parent / "outside").mkdir()
    (send(project) / "link").symlink_to(outside)
    outcome = copies.find("job")
    outcome.changes.append(Change(f"{outcome.changes[0].name}/below", Kind.DIRECTORY))
    with contextlib.ExitStack() as cleanup:
        download = Download(outcome, str(project), cleanup)
        assert list(download.obstacles()) == ["link/below is below a file or link"]
        download.set_aside("aside")
    assert os.listdir(outside) == []


@pytest.mark.parametrize("target", ["home/.aws/credentials", ".env"])
def test_a_job_takes_no_secret_through_a_link(project, monkeypatch, target):
    monkeypatch.setenv("HOME", str(project.parent / "home"))
    (project.parent / "home/.aws").mkdir(parents=True), (project.parent / target).touch()
    (project / "config").symlink_to(f"../{target}")
    with pytest.raises(ConfigError, match="config leaves the shared directories"):
        select(project)


def test_a_change_that_keeps_the_size_and_the_time_is_fetched(project):
    (project / "settings").write_text("lr=0.1")
    before = (file := send(project) / "settings").stat()
    until(lambda: file.write_text("lr=0.2") and file.stat().st_ctime_ns != before.st_ctime_ns)
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert (fetch(project), (project / "settings").read_text()) == (([], None), "lr=0.2")
