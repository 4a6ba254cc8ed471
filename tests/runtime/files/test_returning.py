"""What tasks write in copies comes back: the hosts are directories here, and their tasks are plain calls."""

import contextlib
import os
import pathlib
import random
import shutil
import sqlite3
import subprocess
import sys
import time
import types

import pytest

from tests.runtime.files.test_edits import held_open
from zmesh._base import record_locks
from zmesh._options import archives
from zmesh._runtime.files import cache as caches
from zmesh._runtime.files import copies, host_tasks
from zmesh._runtime.files.cache import Cache, unzip
from zmesh._runtime.files.copies import Change, Kind
from zmesh._runtime.files.layout import Layout
from zmesh._runtime.files.returning import downloads, fetching, merge, outputs
from zmesh._runtime.files.sending import selection as selections
from zmesh._runtime.files.sending.originals import Originals
from zmesh._runtime.files.sending.sent import _folders_of, add_outputs, links_of
from zmesh._runtime.files.watching.written_files import Host
from zmesh.exceptions import MeshError

JOB = "ab" * 16


@pytest.fixture(autouse=True)
def own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("ZMESH_CACHE_DIR", str(tmp_path / "cache"))


def returned(cache):
    """Return the files that have lost a conflict, as {"lost/HOST/NAME": text}."""
    files = tree(pathlib.Path(cache, copies.PROJECTS, copies.RETURNED))
    return {f"lost/{name.partition('/')[2]}": text for name, text in files.items()}


class Lab:
    """A program's directory, and a cache for each host."""

    def __init__(self, top, files):
        self.top, self.root = top, top / "project"
        self.root.mkdir()
        for name, text in files.items():
            write(self.root / name, text)
        self.roots = {str(self.root)}
        self.originals = Originals()
        self.selection = None
        self.hosts = {}
        self.revision = 0
        self.has_own_cpus = lambda: False
        self.before_call = lambda node, function: None

    def send(self, host, *, link=""):
        """Create or update a host's copy, and return its path."""
        self.revision += 1
        selection = self.selection = selections.select_beside(str(self.root), [], previous=self.selection)
        self.originals.add(selection.files, _folders_of(str(self.root), selection))
        digest, data = archives.pack(selection.files)
        times, links = {file.name: file.changed_ns for file in selection.files}, links_of(str(self.root), selection)
        layout = Layout(self.revision, directories=selection.directories, modified_ns=times, links=links)
        cache = Cache(str(self.top / host))
        package = cache.get(f"files-{digest}", lambda path: unzip(data, path))

        def update(path):
            copies.update(path, package, link or str(self.root), layout, link=bool(link))

        projects = Cache(str(self.top / host / copies.PROJECTS))
        copy = projects.get(f"work-{'0' * 32}-{JOB}-project", update)
        update(copy)
        release(cache)
        release(projects)
        self.hosts[host.encode()] = Host(host, {copy: str(self.root)}, has_written=True)
        return pathlib.Path(copy)

    def restart(self):
        """Begin the next run."""
        self.originals, self.selection, self.hosts = Originals(), None, {}

    def submit(self, node, function, *args):
        return node, function, args

    def result(self, request, deadline):
        node, function, args = request
        self.before_call(node, function)
        return function(*args)

    def fetch(self):
        fetching.fetch(self, self.hosts, "")
        return tree(self.root) | returned(self.top / "cache")


def release(cache):
    for fd in cache._used.values():
        os.close(fd)


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def tree(top):
    paths = (pathlib.Path(folder, name) for folder, _, names in os.walk(top) for name in names)
    return {str(path.relative_to(top)): path.read_text() for path in paths if not path.is_symlink()}


def kept(copy):
    return {change.name for change in copies.changes(str(copy)) if change.holds_data}


NAMES = ["a.txt", "b", "b/c.txt", "d/e.txt", "d/f/g.txt", "d/f", "a.h0.txt", ".hidden", "out/x.txt", "é\udcff"]


def act(rng, top, text):
    """Create, change or delete a random file, if the names above it allow that."""
    path = top / rng.choice(NAMES)
    if "out" in path.parts[-2:] and (top / "out").is_symlink():
        return
    try:
        if rng.random() < 0.75:
            write(path, text)
        elif path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()
    except (FileNotFoundError, FileExistsError, NotADirectoryError, IsADirectoryError):
        pass


@pytest.mark.parametrize("seed", range(150))
@pytest.mark.expects_warnings(
    "files.conflict", "files.left_on_host", "files.not_deleted", "files.several_versions", "files.deleted_only_here"
)
def test_random_writes_lose_nothing_overwrite_nothing_and_stay_inside(tmp_path, monkeypatch, seed):
    rng = random.Random(seed)
    monkeypatch.setattr(downloads, "TOTAL_BYTES_MAX", 1000)
    monkeypatch.setattr(fetching, "BATCH_BYTES_MAX", rng.choice([3, 100]))
    monkeypatch.setattr(os, "fsync", lambda fd: None)
    lab = Lab(tmp_path, {name: f"sent {name}" for name in rng.sample(NAMES[:1] + NAMES[2:5], 3)})
    (tmp_path / "outside").mkdir()
    if rng.random() < 0.3:
        (lab.root / "out").symlink_to(tmp_path / "outside")
    hosts = {f"h{number}": lab.send(f"h{number}") for number in range(rng.randint(1, 3))}
    sent = {host: tree(copy) for host, copy in hosts.items()}
    for step in range(rng.randint(1, 25)):
        host, choice = rng.choice(list(hosts)), rng.random()
        if choice < 0.6:
            act(rng, hosts[host], rng.choice(["task: same", f"task {step:4}", f"task {step:4}", f"task {step:1000}"]))
        elif choice < 0.85:
            act(rng, lab.root, f"local {step:3}")
        else:
            written = {text for text in tree(hosts[host]).values() if text.startswith("task")}
            lab.send(host)
            before, sent[host] = sent[host], {f.name: read(f.path) for f in selections.files_beside(str(lab.root), [])}
            now = tree(hosts[host])
            assert written <= set(now.values())
            assert all(now[name] == text for name, text in sent[host].items() if before.get(name) != text)
            assert all(text.startswith("task") for name, text in now.items() if name not in sent[host])
    local, remaining = tree(lab.root), {host: tree(copy) for host, copy in hosts.items()}
    changed = {h: {n: text for n, text in tree(copy).items() if text.startswith("task")} for h, copy in hosts.items()}

    deleted = {name for name in NAMES if lab.originals.missing_ancestor(str(lab.root / name))}
    after = lab.fetch()

    assert os.listdir(tmp_path / "outside") == []
    assert set(after.values()) <= {*local.values(), *(text for files in changed.values() for text in files.values())}
    for name, text in local.items():
        versions = {files[name] for files in changed.values() if name in files}
        was_sent = any(sent[host].get(name) == text for host in hosts if name in changed[host])
        if name in after:
            assert after[name] == text or (was_sent and versions == {after[name]})
        else:
            assert not versions
            assert any(sent[host].get(name) == text and name not in remaining[host] for host in hosts)
            assert [read(path) for path in lab.root.glob(f"{merge.DELETED}/*/{name}")] == [text]
    for host, files in changed.items():
        stayed = kept(hosts[host])
        assert hosts[host].exists() or not stayed
        for name, text in files.items():
            if name in stayed:
                assert read(hosts[host] / name) == text
                is_blocked = any(
                    str(one) in after or (lab.root / one).is_symlink() for one in pathlib.Path(name).parents
                )
                assert is_blocked or len(text) > 1000
            else:
                stem = os.path.splitext(copies.original_name(name))[0]
                assert text in [after[other] for other in after if stem in other]
                is_alone = all(other.get(name, text) == text for other in changed.values())
                is_new = not (name in local or name in deleted or name.startswith(copies.RETURNED))
                if is_alone and is_new and not (lab.root / name).is_dir():
                    assert after[name] == text


def read(path):
    return pathlib.Path(path).read_text()


def test_a_copy_is_writable_and_leaves_the_cached_package_unchanged(tmp_path):
    lab = Lab(tmp_path, {"a": "old"})
    copy = lab.send("h")
    assert (copy / "a").stat().st_mode & 0o200
    (copy / "a").write_text("new")
    assert [read(path) for path in tmp_path.glob("h/files-*/a")] == ["old"]
    assert lab.fetch() == {"a": "new"}
    assert not list(tmp_path.glob("h/**/work-*"))


def test_bytecode_and_permissions_other_than_execute_are_no_changes(tmp_path):
    copy = Lab(tmp_path, {"a": "one", "b": "two"}).send("h")
    write(copy / "__pycache__/a.pyc", "")
    (copy / "a").chmod(0o400)
    assert not list(copies.changes(str(copy)))
    (copy / "a").rename(copy / "b")
    assert {(one.name, one.kind) for one in copies.changes(str(copy))} == {("a", Kind.DELETED), ("b", Kind.FILE)}


@pytest.mark.parametrize("retry", ["other host", "silent host", "here", "here, and sent again"])
@pytest.mark.expects_warnings("files.conflict", "files.left_on_host", "files.several_versions")
def test_the_partial_file_of_a_crashed_attempt_does_not_replace_an_equal_result_of_the_retry(tmp_path, retry):
    def fail(node, function):
        if node == b"b" and retry == "silent host":
            raise MeshError("that host is gone")

    lab = Lab(tmp_path, {"out.csv": "complete"})
    os.utime(lab.root / "out.csv", (1, 1))
    first, second = lab.send("a"), lab.send("b")
    write(first / "out.csv", "comp")
    write((second if retry.endswith("host") else lab.root) / "out.csv", "complete")
    if retry.endswith("again"):
        lab.send("a")
    lab.before_call = fail
    partial = "out.a.csv" if retry == "other host" else "lost/a/out.csv"
    assert lab.fetch() == {"out.csv": "complete", partial: "comp"}


@pytest.mark.expects_warnings("files.conflict")
def test_a_write_protected_file_is_not_replaced(tmp_path):
    lab = Lab(tmp_path, {"raw.csv": "sent"})
    (lab.root / "raw.csv").chmod(0o444)
    write(lab.send("h") / "raw.csv", "task")
    assert lab.fetch() == {"raw.csv": "sent", "lost/h/raw.csv": "task"}


@pytest.mark.expects_warnings("files.left_on_host")
def test_installed_packages_stay_on_their_host(tmp_path):
    lab, names = Lab(tmp_path, {}), {".venv/pyvenv.cfg", "venv/bin/python", "web/node_modules/a/index.js"}
    copy = lab.send("h")
    for name in names:
        write(copy / name, "task")
    assert lab.fetch() == {}
    assert (os.listdir(lab.root), os.listdir(lab.root / "web"), kept(copy)) == (["web"], [], names)


@pytest.mark.parametrize(("total", "free", "reason"), [(6, 1 << 40, "fetches at most"), (100, 12, "too full")])
@pytest.mark.expects_warnings("files.left_on_host")
def test_the_largest_files_stay_if_all_do_not_fit(tmp_path, monkeypatch, caplog, total, free, reason):
    usage = shutil.disk_usage(tmp_path)._replace(free=free)
    monkeypatch.setattr(downloads, "TOTAL_BYTES_MAX", total)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage)
    lab = Lab(tmp_path, {})
    first, second = lab.send("h1"), lab.send("h2")
    for path, size in ((first / "a", 4), (first / "b", 3), (second / "c", 2), (second / "d", 1)):
        write(path, "x" * size)
    assert set(lab.fetch()) == {"b", "c", "d"}
    assert kept(first) == {"a"}
    assert reason in caplog.text


def test_an_earlier_revision_does_not_undo_a_later_one(tmp_path):
    lab = Lab(tmp_path, {"a": "new"})
    lab.send("h")
    lab.revision = -1
    write(lab.root / "a", "old")
    assert tree(lab.send("h")) == {"a": "new"}


@pytest.mark.expects_warnings("files.conflict", "files.not_deleted", "files.several_versions")
def test_conflicts_and_deletions_are_reported(tmp_path, caplog):
    lab = Lab(tmp_path, {"gone": "", "edited.txt": "sent"})
    first, second = lab.send("h1"), lab.send("h2")
    for copy, text in ((first, "1"), (second, "2")):
        write(copy / "both.txt", text)
        write(copy / "same.txt", "same")
    write(first / "edited.txt", "task")
    (second / "gone").unlink()
    write(lab.root / "gone", "local")
    write(lab.root / "edited.txt", "local")
    write(lab.root / "edited.h1.txt", "earlier")
    assert lab.fetch() == {
        "both.h1.txt": "1",
        "both.h2.txt": "2",
        "same.txt": "same",
        "gone": "local",
        "edited.txt": "local",
        "edited.h1.txt": "earlier",
        "lost/h1/edited.txt": "task",
    }
    assert "kept as both.h1.txt, both.h2.txt" in caplog.text
    assert "edited.txt was also changed here" in caplog.text
    assert "tasks on h2 deleted or renamed gone, which stays" in caplog.text
    assert "was not sent" not in caplog.text


@pytest.mark.parametrize(
    "obstacle", ["", "other version", "silent host", "protected", "link", "unreadable", "too large", "module"]
)
@pytest.mark.expects_warnings("files.left_on_host", "files.not_deleted")
def test_a_renamed_file_is_moved_aside_unless_it_may_be_needed(tmp_path, monkeypatch, caplog, obstacle):
    def fail(node, function):
        if node == b"b" and obstacle == "silent host":
            raise MeshError("that host is gone")

    lab = Lab(tmp_path, {"inbox/1": "sent", "other": "sent"})
    if obstacle == "link":
        (lab.root / "inbox/1").unlink()
        (lab.root / "inbox/1").symlink_to(lab.root / "other")
    first, second = lab.send("a"), lab.send("b")
    (first / "inbox/1").rename(first / "done")
    if obstacle == "other version":
        write(second / "inbox/1", "task")
    elif obstacle == "protected":
        (lab.root / "inbox/1").chmod(0o444)
    elif obstacle == "unreadable":
        changes = copies.changes
        monkeypatch.setattr(copies, "changes", lambda copy: [*changes(copy), Change("inbox", Kind.UNREADABLE)])
    elif obstacle == "too large":
        monkeypatch.setattr(downloads, "TOTAL_BYTES_MAX", 4)
        write(first / "copy", "renamed")
    elif obstacle == "module":
        monkeypatch.setitem(sys.modules, "inbox", types.SimpleNamespace(__file__=str(lab.root / "inbox/1")))
    lab.before_call = fail
    assert lab.fetch().items() >= {"done": "sent", "other": "sent"}.items()
    assert (lab.root / "inbox/1").exists() == bool(obstacle)
    assert [read(path) for path in lab.root.glob(f"{merge.DELETED}/*/inbox/1")] == ([] if obstacle else ["sent"])
    assert ("which stays here" in caplog.text) == bool(obstacle)


@pytest.mark.expects_warnings("files.conflict")
def test_the_report_explains_files_that_were_not_sent(tmp_path, caplog):
    lab = Lab(tmp_path, {".gitignore": "*.log", "a.log": "old", "out": "old"})
    copy = lab.send("h")
    for name in ("a.log", "out", "new"):
        write(copy / name, "task")
    lab.fetch()
    (message,) = caplog.messages
    assert "wrote a.log, but a.log was not sent" in message


def test_modes_empty_files_and_empty_directories_come_back(tmp_path):
    lab = Lab(tmp_path, {"script": "sent", "private": "sent"})
    (lab.root / "private").chmod(0o600)
    copy = lab.send("h")
    (copy / "empty/inner").mkdir(parents=True)
    write(copy / "private", "new")
    write(copy / "new", "")
    for name in ("script", "new"):
        (copy / name).chmod(0o755)
    assert lab.fetch() == {"script": "sent", "private": "new", "new": ""}
    modes = [(lab.root / name).stat().st_mode & 0o777 for name in ("script", "new", "private")]
    assert modes == [0o755, 0o755, 0o600]
    assert (lab.root / "empty/inner").is_dir()
    assert sorted(os.listdir(lab.root)) == ["empty", "new", "private", "script"]


@pytest.mark.expects_warnings("files.conflict", "files.left_on_host")
def test_links_are_not_followed_out_of_either_directory(tmp_path):
    write(tmp_path / "outside/secret", "secret")
    write(tmp_path / "outside/linked", "sent")
    lab = Lab(tmp_path, {"real": "sent"})
    (lab.root / "linked").symlink_to(tmp_path / "outside/linked")
    (lab.root / "alias").symlink_to("real")
    copy = lab.send("h")
    (copy / "absolute").symlink_to(tmp_path / "outside")
    (copy / "relative").symlink_to("../../outside/secret")
    (copy / "latest").symlink_to("real")
    write(copy / "linked", "task")
    write(copy / "alias", "task")
    write(copy / ".git/HEAD", "task")
    assert lab.fetch() == {"real": "task", "lost/h/linked": "task"}
    assert tree(tmp_path / "outside") == {"secret": "secret", "linked": "sent"}
    assert os.readlink(lab.root / "latest") == os.readlink(lab.root / "alias") == "real"
    assert kept(copy) == {"absolute", "relative", ".git/HEAD"}


@pytest.mark.parametrize("name", ["../x", "a/../../x", "ABSOLUTE", "", "a\0"])
@pytest.mark.parametrize("kind", [Kind.FILE, Kind.DIRECTORY, Kind.LINK])
def test_names_that_lead_out_of_the_directory_are_refused(tmp_path, name, kind):
    lab = Lab(tmp_path, {})
    with downloads.Downloads() as merging:
        version = merging.add("h", str(lab.root), Change(name.replace("ABSOLUTE", f"{tmp_path}/x"), kind, target="a"))
        merging.append(version, b"")
        merge.Merge(str(lab.root), merging.versions, Originals(), has_all_versions=True).run()
    assert version.problem == "its name is invalid"
    assert list(tmp_path.rglob("*")) == [lab.root]


def test_an_update_does_not_write_through_the_links_of_a_linked_copy(tmp_path):
    own = {"data/big": "host", "notes": "host", "main.py": "outdated"}
    for name, text in own.items():
        write(tmp_path / "own" / name, text)
    lab = Lab(tmp_path, {"main.py": "new"})
    copy = lab.send("h", link=str(tmp_path / "own"))
    assert not list(copies.changes(str(copy)))
    write(lab.root / "data/small", "program")
    write(lab.root / "notes", "program")
    lab.send("h", link=str(tmp_path / "own"))
    assert [read(copy / name) for name in ("data/big", "data/small", "notes")] == ["host", "program", "program"]
    write(copy / "result", "task")
    assert lab.fetch() == {"main.py": "new", "data/small": "program", "notes": "program", "result": "task"}
    assert tree(tmp_path / "own") == own


def test_nodes_that_share_a_cache_return_each_file_once(tmp_path, caplog):
    lab = Lab(tmp_path, {"a": "sent"})
    write(lab.send("h") / "a", "task")
    lab.hosts[b"other"] = Host("other", lab.hosts[b"h"].copies)
    assert lab.fetch() == {"a": "task"}
    assert caplog.messages == []


@pytest.mark.parametrize("error", [MeshError("that host is gone"), KeyboardInterrupt()])
@pytest.mark.parametrize("step", [host_tasks.list_changes, host_tasks.read])
@pytest.mark.expects_warnings("files.left_on_host")
def test_files_stay_on_their_host_if_fetching_fails(tmp_path, caplog, step, error):
    def fail(node, function):
        if node == b"h2" and function is step:
            raise error

    lab = Lab(tmp_path, {})
    write(lab.send("h1") / "first", "1")
    write((copy := lab.send("h2")) / "second", "2")
    lab.before_call = fail
    if isinstance(error, MeshError):
        assert lab.fetch() == {"first": "1"}
    else:
        with pytest.raises(KeyboardInterrupt):
            lab.fetch()
        assert os.listdir(lab.root) == (["first"] if step is host_tasks.read else [])
        assert ("h1:/" in caplog.text) == (step is host_tasks.list_changes)
    assert kept(copy) == {"second"}
    assert f"h2:{copy}, because" in caplog.text


@pytest.mark.parametrize(("step", "local"), [(host_tasks.read, {}), (host_tasks.release, {"log": "1"})])
@pytest.mark.expects_warnings("files.left_on_host")
def test_a_file_that_changes_while_it_is_fetched_stays_on_its_host(tmp_path, step, local):
    lab = Lab(tmp_path, {})
    write((copy := lab.send("h")) / "log", "1")
    lab.before_call = lambda node, function: function is step and write(copy / "log", "12")
    assert lab.fetch() == local
    assert kept(copy) == {"log"}


@pytest.mark.parametrize("bytes_max", [0, 1 << 30])
def test_only_copies_with_files_of_tasks_are_never_evicted_and_are_listed(tmp_path, monkeypatch, bytes_max):
    monkeypatch.setenv("ZMESH_CACHE_DIR", str(tmp_path / "h"))
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))  # jobs may have left files in the real one
    lab = Lab(tmp_path, {"sub/sent": "sent"})
    automatic = lab.send("h")
    (package,) = tmp_path.glob("h/files-*/")
    cache = Cache(str(tmp_path / "h"))
    names = [f"{package.name.replace('files', 'work')}-{job}" for job in ("01", "02-linked", "03", "04", "launcher")]
    new, linked, changed, unchanged, launcher = (
        pathlib.Path(cache.get(name, lambda path: caches.copy_tree(str(package), path))) for name in names
    )
    release(cache)
    (linked / "data").symlink_to(lab.root)
    (changed / "sub/sent").unlink()
    written = [automatic / "out", new / "out", linked / "out", changed / "sub/sent"]
    for path in (*written, launcher / ".venv/file", unchanged / "__pycache__/a.pyc"):
        write(path, "task")
    monkeypatch.setattr(caches, "WORKING_COPIES_MAX", 1)
    for number in range(8):
        cache = Cache(str(tmp_path / "h" / copies.PROJECTS if number % 2 else tmp_path / "h"), bytes_max)
        cache.get(f"work-{number}", os.mkdir)
        release(cache)
    assert not unchanged.exists()
    assert not launcher.exists()
    expected = (os.uname().nodename, sorted((str(path), 4) for path in written))
    assert host_tasks.leftovers() == expected
    for path in written:
        path.unlink()
    for root in (tmp_path / "h", automatic.parent):
        Cache(str(root), bytes_max).get("last", os.mkdir)
    assert [path for path in written if path.parent.exists()] == []


def test_copies_that_cannot_be_evicted_do_not_displace_other_entries(tmp_path):
    names = [f"work-{'0' * 32}-{JOB}", "venv-1", "venv-2"]
    for name, size in zip(names, (200, 1, 1), strict=True):
        cache = Cache(str(tmp_path / "h"), 100)
        cache.get(name, lambda path, size=size: write(pathlib.Path(path, "file"), "x" * size))
        release(cache)
    assert all((tmp_path / "h" / name).exists() for name in names)


@pytest.mark.parametrize("cause", ["too large", "unreadable"])
def test_an_update_removes_only_files_that_the_program_has_changed_or_deleted(tmp_path, monkeypatch, cause):
    monkeypatch.setattr(selections, "BESIDE_BYTES_MAX", 100)
    lab = Lab(tmp_path, dict.fromkeys(["input.csv", "changed.csv", "deleted.csv"], "sent"))
    (lab.root / "out").mkdir()
    lab.send("h")
    write(lab.root / "all.csv", "x" * 200)
    write(lab.root / "changed.csv", "later")
    (lab.root / "deleted.csv").unlink()
    if cause == "unreadable":
        monkeypatch.setattr(archives, "walk", lambda *args: os.rmdir("/"))
    for _ in range(2):
        assert tree(copy := lab.send("h")) == {"input.csv": "sent"}
        assert (copy / "out").is_dir()


@pytest.mark.parametrize("seed", range(25))
def test_a_copy_has_the_times_and_links_of_the_directory(tmp_path, seed):
    def describe(path):
        return path.is_symlink() and os.readlink(path), path.is_file() and (path.read_text(), path.stat().st_mtime_ns)

    rng, files, folders = random.Random(seed), ["a", "d/b", "d/e/c", "z/f"], ["d", "d/e", "z"]
    lab = Lab(tmp_path, {name: name for name in files})
    for name in files:
        os.utime(lab.root / name, (1, rng.uniform(1e9, 1.5e9)))
    links = [lab.root / name for name in ("0", "m", "d/link", "z/link")]
    for _ in range(3):
        for link in links:
            link.unlink(missing_ok=True)
            if rng.random() < 0.6:
                link.symlink_to(os.path.relpath(lab.root / rng.choice(files + folders), link.parent))
        copy = lab.send("h")
        for name in (*files, *(link.relative_to(lab.root) for link in links)):
            assert describe(copy / name) == describe(lab.root / name)
        assert not list(copies.changes(str(copy)))


def test_a_write_through_a_link_reaches_its_target(tmp_path):
    lab = Lab(tmp_path, {"a": "sent"})
    (lab.root / "link").symlink_to("a")
    copy = lab.send("h")
    write(copy / "link", "task")
    assert tree(copy) == lab.fetch() == {"a": "task"}
    assert (lab.root / "link").is_symlink()


@pytest.mark.parametrize("has_other_file", [False, True])
@pytest.mark.expects_warnings("files.not_deleted")
def test_a_renamed_directory_stays_only_if_it_has_other_files(tmp_path, caplog, has_other_file):
    lab = Lab(tmp_path, {"old/inner/a": "sent"})
    copy = lab.send("h")
    (copy / "old").rename(copy / "new")
    if has_other_file:
        write(lab.root / "old/later", "local")
    assert lab.fetch()["new/inner/a"] == "sent"
    assert list(lab.root.glob("old/*")) == [lab.root / "old/later"] * has_other_file
    assert (lab.root / "old").exists() == has_other_file == ("renamed old, which stays" in caplog.text)


@pytest.mark.parametrize("has_same_disk", [True, False])
@pytest.mark.parametrize("has_run_tasks", [True, False])
@pytest.mark.expects_warnings("files.left_on_host")
@pytest.mark.expects_warnings("files.lost")
def test_files_of_a_restarted_node_are_fetched_through_its_successor(tmp_path, caplog, has_same_disk, has_run_tasks):
    lab = Lab(tmp_path, {})
    write((copy := lab.send("h")) / "a", "task")
    if has_run_tasks:
        lab.hosts[b"new"] = lab.hosts[b"h"]
    if not has_same_disk:
        shutil.rmtree(copy.parent)
    lab.submit = lambda node, function, *args: None if node == b"h" else (node, function, args)
    lab.nodes_by_host = lambda: {"h": b"new"}
    assert lab.fetch() == ({"a": "task"} if has_same_disk else {})
    assert ("no longer connected" in caplog.text) != has_same_disk


CONFLICT = pytest.mark.expects_warnings("files.conflict")


def visible(files):
    return {name: text for name, text in files.items() if not name.startswith((".", "lost/"))}


@CONFLICT
@pytest.mark.parametrize("resends", [False, True])
@pytest.mark.parametrize(
    ("of_tasks", "of_program"),
    [
        (["a.db-wal"], "a.db"),
        (["a.db.wal"], "a.db"),
        (["a.db"], "a.db-wal"),
        (["a.db", "a.db-wal"], "a.db"),
        (["a.dat", "a.dir"], "a.dir"),
    ],
)
def test_related_files_are_never_mixed(tmp_path, of_tasks, of_program, resends):
    sent = dict.fromkeys(["a.db", "a.dat", "a.dir"], "sent")
    lab = Lab(tmp_path, sent)
    copy = lab.send("h")
    for name in of_tasks:
        write(copy / name, "task")
    write(lab.root / of_program, "program")
    if resends:
        assert visible(tree(lab.send("h"))) == sent | {of_program: "program"}
    after = lab.fetch()
    assert visible(after) == tree(lab.root) == sent | {of_program: "program"}
    assert sorted(os.path.basename(name) for name, text in after.items() if text == "task") == of_tasks


@pytest.mark.parametrize("resends", [False, True])
@pytest.mark.parametrize("closes", [False, True])
@pytest.mark.parametrize("writes", [False, pytest.param(True, marks=CONFLICT)])
def test_reading_a_database_with_a_log_is_no_conflict(tmp_path, writes, closes, resends):
    lab = Lab(tmp_path, {})
    with contextlib.ExitStack() as stack:

        def connect(folder):
            return stack.enter_context(contextlib.closing(sqlite3.connect(folder / "a.db", isolation_level=None)))

        own = connect(lab.root)
        own.executescript("PRAGMA journal_mode=wal; CREATE TABLE t(n)")
        for rows in range(1 + resends):
            task = connect(lab.send("h"))
            assert task.execute("SELECT n FROM t").fetchall() == [(1,)] * rows
            if writes:
                task.execute("INSERT INTO t VALUES (2)")
            if closes or rows < resends:
                task.close()
            own.execute("INSERT INTO t VALUES (1)")
        fetching.fetch(lab, lab.hosts, "")
        assert own.execute("SELECT n FROM t").fetchall() == [(1,)] * (1 + resends)
    assert any(tmp_path.glob(f"cache/*/{copies.RETURNED}/*/h/*")) == writes


def test_files_that_merely_have_similar_names_come_back(tmp_path):
    lab = Lab(tmp_path, {"run.csv": "sent", "run.py": "sent", "raw.txt": "sent"})
    copy, names = lab.send("h"), ["run.csv", "run.0.json", "raw.txt.gz"]
    for name in names:
        write(copy / name, "task")
    for name in ("run.py", "run.json", "run.csv.png"):
        write(lab.root / name, "program")
    (lab.root / "raw.txt").unlink()
    with open(lab.root / "run.log", "w"):
        assert lab.fetch().items() >= dict.fromkeys(names, "task").items()


@CONFLICT
@pytest.mark.parametrize("holder", ["reader", "writer", "subprocess"])
def test_an_open_file_is_not_replaced(tmp_path, caplog, holder):
    lab = Lab(tmp_path, {"a": "sent"})
    write(lab.send("h") / "a", "task")
    with held_open(
        lab.root / "a", "pipeline" if holder == "subprocess" else "program", "r" if holder == "reader" else "a"
    ):
        assert lab.fetch() == {"a": "sent", "lost/h/a": "task"}
    assert "a is still open here" in caplog.text


@pytest.mark.parametrize(
    ("case", "header"),
    [
        ("wrote_ns", ""),
        ("wrote_ns", "SQLite format 3\0"),
        ("unseen", "PAR1"),
        ("unseen", "PK\3\4" + "\0" * 26 + "model/data.pkl"),
        pytest.param("unseen", "", marks=pytest.mark.expects_warnings("files.replaced")),
        pytest.param("unseen", "SQLite format 3\0", marks=CONFLICT),
        *(pytest.param(case, "PAR1", marks=CONFLICT) for case in ("edited", "appended", "read")),
    ],
)
def test_an_earlier_output_that_was_not_sent_is_replaced_unless_it_is_needed(tmp_path, caplog, case, header):
    lab = Lab(tmp_path, {".gitignore": "out"})
    write(lab.send("h") / "out/a", header + "first")
    lab.fetch()
    if case == "edited":
        write(lab.root / "out/a", "edited")
    before = visible(tree(lab.root))
    lab.restart()
    write(lab.send("h") / "out/a", header + "second")
    if case in ("appended", "read", "wrote_ns"):
        getattr(lab.hosts[b"h"], case).update({str(lab.root / "out/a"): 1})
    is_replaced = case == "wrote_ns" or (case == "unseen" and "SQLite" not in header)
    assert visible(lab.fetch()) == ({"out/a": header + "second"} if is_replaced else before)
    (kept,) = tmp_path.glob("cache/**/out/a")
    assert read(kept) == header + ("first" if is_replaced else "second")
    assert (f"kept as {kept}" in caplog.text) == (not is_replaced or (case, header) == ("unseen", ""))


@pytest.mark.expects_warnings("files.several_versions")
def test_earlier_files_with_host_names_stay_if_tasks_may_have_appended(tmp_path):
    lab = Lab(tmp_path, {})
    for run in "12":
        lab.restart()
        for host in "ab":
            write(lab.send(host) / "log.txt", host + run)
        files = lab.fetch()
    assert files == {"log.a.txt": "a1", "log.b.txt": "b1", "log.a.2.txt": "a2", "log.b.2.txt": "b2"}


@pytest.mark.expects_warnings("files.several_versions")
@pytest.mark.parametrize(
    ("names", "patterns"), [(["trip-journal"], ["trip-journal.{}"]), (["db", "db-journal"], ["db.{}", "db.{}-journal"])]
)
def test_only_the_journal_of_a_database_is_named_after_it(tmp_path, names, patterns):
    lab = Lab(tmp_path, {})
    for host in "ab":
        copy = lab.send(host)
        for name in names:
            write(copy / name, host)
    assert lab.fetch() == {pattern.format(host): host for pattern in patterns for host in "ab"}


@pytest.mark.expects_warnings("files.several_versions")
def test_each_run_has_only_its_own_files_with_host_names(tmp_path):
    lab = Lab(tmp_path, {})
    for run, hosts in enumerate(["ab", "ac", "b"]):
        lab.restart()
        for host in hosts:
            write(lab.send(host) / "result.txt", f"{host}{run}")
            lab.hosts[host.encode()].wrote_ns[str(lab.root / "result.txt")] = 1
        assert lab.fetch() == {f"result.{host}.txt" if hosts[1:] else "result.txt": f"{host}{run}" for host in hosts}


@pytest.mark.expects_warnings("files.left_on_host")
def test_a_database_does_not_come_back_without_its_journal(tmp_path, monkeypatch):
    monkeypatch.setattr(downloads, "TOTAL_BYTES_MAX", 10)
    lab = Lab(tmp_path, {"a.db": "sent"})
    write((copy := lab.send("h")) / "a.db", "task")
    write(copy / "a.db-wal", "far too large")
    assert (lab.fetch(), kept(copy)) == ({"a.db": "sent"}, {"a.db", "a.db-wal"})


@pytest.mark.expects_warnings("files.several_versions")
def test_the_file_of_a_local_task_is_one_more_version_in_each_run(tmp_path):
    lab = Lab(tmp_path, {})
    lab.has_own_cpus = lambda: True
    for run in "12":
        lab.restart()
        write(lab.send("h") / "result.txt", f"remote {run}")
        lab.hosts[b"h"].wrote_ns[str(lab.root / "result.txt")] = 1
        time.sleep(0.02)  # the times of files lag behind the clock
        write(lab.root / "result.txt", f"local {run}")
        assert lab.fetch() == {"result.txt": f"local {run}", "result.h.txt": f"remote {run}"}


@pytest.mark.expects_warnings("files.lost")
def test_a_copy_that_has_vanished_is_reported(tmp_path, caplog):
    lab = Lab(tmp_path, {})
    shutil.rmtree(lab.send("h").parent)
    assert lab.fetch() == {}
    assert "what tasks wrote on h is lost" in caplog.text


@CONFLICT
def test_a_journal_that_a_host_has_applied_stays_with_an_open_database(tmp_path):
    sent = {"a.db": "sent", "a.db-wal": "sent"}
    lab = Lab(tmp_path, sent)
    write((copy := lab.send("h")) / "a.db", "task")
    (copy / "a.db-wal").unlink()
    with open(lab.root / "a.db", "r+"):
        assert visible(lab.fetch()) == sent


def test_sending_a_database_keeps_the_locks_of_its_connection(tmp_path):
    lab = Lab(tmp_path, {})
    path = lab.root / "study.db"

    def in_another_process(statement):
        code = f"import sqlite3; db = sqlite3.connect({str(path)!r}, isolation_level=None); "
        code += f"print(db.execute({statement!r}).fetchall()); db.close()"
        return subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout.strip()

    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as database:
        database.executescript("pragma journal_mode=wal; create table t(x)")
        for row in range(3):
            lab.send("h0")
            in_another_process("select * from t")  # as the last user of the database, it would delete the log
            database.execute("insert into t values (?)", (row,))
        assert in_another_process("select count(*) from t") == "[(3,)]"
        assert len(record_locks._kept) == 2
    write(lab.send("h0") / "study.db", "replaced")
    assert lab.fetch() == {"study.db": "replaced"}
    assert not record_locks._kept


@pytest.mark.parametrize("host", ["h0", pytest.param("h1", marks=pytest.mark.expects_warnings("files.conflict"))])
def test_a_sidecar_comes_back_if_its_host_had_the_current_main_file(tmp_path, host):
    lab = Lab(tmp_path, {"data.csv": "old"})
    hosts = {name: lab.send(name) for name in ("h0", "h1")}
    write(lab.root / "data.csv", "regenerated")
    lab.send("h0")
    write(hosts[host] / "data.csv.gz", "packed")
    name = "data.csv.gz" if host == "h0" else "lost/h1/data.csv.gz"
    assert lab.fetch() == {"data.csv": "regenerated", name: "packed"}


def test_small_outputs_are_sent_again_although_their_neighbors_are_too_large(tmp_path, monkeypatch):
    monkeypatch.setattr(selections, "BESIDE_BYTES_MAX", 100)
    lab = Lab(tmp_path, {})
    copy = lab.send("h")
    for name, size in {"energies.txt": 6, "edited": 1, "trajectory": 200, "large.db": 200, "large.db-wal": 1}.items():
        write(copy / "out" / name, "x" * size)
    lab.fetch()
    write(lab.root / "out/edited", "mine")
    selection = selections.select_beside(str(lab.root), [])
    add_outputs(str(lab.root), outputs.load(str(lab.root)), selection)
    assert [file.name for file in selection.files] == ["out/energies.txt"]
