"""The export serves only the shared directories, whatever it is asked. ZMESH_SEEDS lengthens the generated tests."""

import itertools
import os
import random
import threading

import msgpack
import pytest

import zmesh
from zmesh._api import shares
from zmesh._runtime.share import protocol, settings
from zmesh._runtime.share.export.holders import HolderFile
from zmesh._runtime.share.export.server import Server
from zmesh._runtime.share.export.tree import Tree
from zmesh._runtime.share.export.versions import Versions
from zmesh.exceptions import ConfigError

SEEDS = range(int(os.environ.get("ZMESH_SEEDS", "3")))
NODE, SECRET = b"12345678", b"the secret"
PROTECTED = ("outside/file", "shared-too/file", "shared/.env", "shared/d/private", "shared/config/key")


class Export:
    def __init__(self, top):
        self.top, self.root, self.frames = top, os.fsencode(top / "shared"), []
        for name in (*PROTECTED, "shared/file", "shared/d/file"):
            (top / name).parent.mkdir(parents=True, exist_ok=True)
            (top / name).write_bytes(SECRET if name in PROTECTED else b"public")
        (top / "shared/.zmeshignore").write_text(".env\n/d/private\n")
        (top / "shared/link").symlink_to("../outside")
        (top / "shared/twin").hardlink_to(top / "shared/config/key")
        tree = Tree(settings.describe([top / "shared"]), [str(top / "shared/config/key")])
        self.server = Server(tree, Versions(""), HolderFile(""), lambda node, frame: self.frames.append(frame))
        self.ask(["begin", 0])

    def send(self, frame):
        self.frames.clear()
        self.server.receive(NODE, frame, 0.0)
        self.server.poll(0.0)
        assert not any(SECRET in frame for frame in self.frames)
        return [message for frame in self.frames if frame for message in protocol.decode(frame, protocol.TO_MOUNT)]

    def ask(self, *requests):
        return self.send(protocol.encode(requests))

    def read(self, path):
        replies = self.ask(["open", 1, 0, 9, path, protocol.READ, 0, None], ["read", 2, 9, 0, False], ["close", 0, 9])
        return replies[1][2][1] if replies[1][0] == "reply" else replies[0][2]

    def protected(self):
        paths = [self.top / name for name in (*PROTECTED, "outside", "shared/.zmeshignore", ".")]
        return [(path.stat().st_ctime_ns, path.stat().st_mode, path.is_file() and path.read_bytes()) for path in paths]


@pytest.fixture
def export(tmp_path):
    export = Export(tmp_path)
    before = export.protected()
    yield export
    export.send(b"")
    assert export.protected() == before


def paths_of(export):
    names = "file d d/file d/private e e/private e/key new link link/file ../outside/file d/../../outside/file . .. "
    names += ".env .zmeshignore d/.zmeshignore config config/key twin /file file/ a\0b"
    outside = [export.root + b"-too/file", *(os.fsencode(export.top / name) for name in ("outside", "outside/file"))]
    return [export.root, *outside, b"", *(export.root + b"/" + name for name in names.encode().split(b" "))]


def test_only_public_files_can_be_read(export):
    readable = [path for path in paths_of(export) if isinstance(export.read(path), bytes)]
    assert readable == [export.root + name for name in (b"/file", b"/d/file", b"/.zmeshignore")]


@pytest.mark.parametrize("seed", SEEDS)
def test_no_sequence_of_requests_reaches_anything_else(export, seed):
    rng, paths = random.Random(seed), paths_of(export)
    numbers = [0, 1, 1, 2, 3, 11, 43, -1, 2**63 - 1, 2**64 - 1]
    choices = {int: numbers, bytes: paths, bool: [True, False], str: ["now", "x"], type(None): [None]}
    inodes = [0, *(os.stat(export.top / name).st_ino for name in ("shared", "shared/d", "outside"))]
    choices[list] = [[], [1, 2, 3], *map(list, itertools.product(paths, [True, False], inodes))]
    names = [[b"file", b".env", b"twin", b"link"], [b"private", b"key", b"../outside/file", b"config/key"]]
    choices[list] += [*names * 20, *([[path, 0]] for path in paths)]
    for _ in range(1500):
        name = rng.choice([*protocol.TO_EXPORT, *["open", "rename"] * 4])
        request = [name, *(rng.choice(choices[rng.choice(types)]) for types in protocol.TO_EXPORT[name])]
        if name == "change":
            request[5] = rng.choice([None, 0o6777])  # an ordinary account must still reach the files afterwards
        export.ask(request)
        export.read(rng.choice(paths))


@pytest.mark.parametrize("seed", SEEDS)
def test_a_damaged_frame_ends_at_most_its_session(export, seed):
    rng = random.Random(seed)
    valid = protocol.encode([["stat", 1, export.root + b"/file"], ["read", 2, 1, 0, True], ["lock", 3, 1, 1, 1, 0, 9]])
    odd = [None, {}, {1: 2}, [], [[]], "stat", "end", "file", 1.5, b"", -1, msgpack.ExtType(1, b"")]
    for _ in range(1000):
        start = rng.randrange(len(valid))
        export.send(valid[:start] + rng.randbytes(rng.randrange(4)) + valid[start + rng.randrange(4) :])
        export.send(msgpack.packb([rng.choices(odd, k=rng.randrange(4))]))
        export.ask(["begin", 0], ["open", 1, 0, 1, export.root + b"/file", 3, 0, None])
    assert export.read(export.root + b"/file") == b"public"


def test_fsync_follows_the_writes_to_the_disk(export, monkeypatch):
    synced = []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append((os.fstat(fd).st_ino, os.fstat(fd).st_size)))
    opening = ["open", 1, 0, 1, export.root + b"/new", protocol.WRITE | protocol.CREATE, 0o600, None]
    export.ask(opening, ["write", 2, 0, 1, 0, b"data"], ["fsync", 3, 1], ["fsync", 4, export.root])
    assert synced == [(status.st_ino, status.st_size) for status in map(os.stat, [export.root + b"/new", export.root])]


def test_a_replaced_directory_is_noticed_within_a_frame_and_by_the_next(export):
    old, new = export.root + b"/old", export.root + b"/new"
    export.ask(["mkdir", 1, 0, old, 0o700], ["mkdir", 2, 0, old + b"/x", 0o700])
    replies = export.ask(["stat", 1, old + b"/x"], ["rename", 2, 0, old, new], ["stat", 3, old + b"/x"])
    replies += export.ask(["stat", 4, new + b"/x"])
    os.rename(new, old)
    replies += export.ask(["stat", 5, new + b"/x"])
    assert [kind for kind, *_ in replies] == ["reply", "reply", "error", "reply", "error"]


def test_a_directory_that_turns_into_a_link_during_requests_leads_nowhere(export):
    shared, stop, outcomes = export.top / "shared", threading.Event(), set()
    (shared / "plain").mkdir()
    (shared / "plain/file").write_bytes(b"public")

    def swap():
        for name in itertools.takewhile(lambda _: not stop.is_set(), itertools.cycle(["plain", "link"])):
            (shared / name).rename(shared / "x").rename(shared / name)

    thread = threading.Thread(target=swap)
    thread.start()
    try:
        while not outcomes >= {b"public", "ESTALE"}:
            outcomes.update(export.read(export.root + b"/x/file") for _ in range(1000))
    finally:
        stop.set()
        thread.join()


@pytest.mark.parametrize("given", ["~", "~/..", "/", "~/link", "~/absent", "~/file", "", [1], 5, b"."])
def test_bad_directories_are_refused(given, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "link").symlink_to(".")
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match="share"):
        settings.describe(given)


def test_the_argument_of_init_takes_precedence_over_the_variable(tmp_path, monkeypatch):
    monkeypatch.setenv("ZMESH_SHARE", str(tmp_path))
    (tmp_path / "named").mkdir()
    zmesh.shutdown()
    with pytest.raises(ConfigError, match=r"share names .*absent"):
        zmesh.init("local", share=[tmp_path / "absent"])
    with zmesh.init("local", num_cpus=1, share=[tmp_path / "named"]):
        assert shares.is_shared(str(tmp_path / "named/file"))
        assert not shares.is_shared(str(tmp_path / "file"))


@pytest.mark.parametrize("named", ["data", "data/raw"])
def test_a_named_directory_is_not_hidden_silently(tmp_path, named):
    (tmp_path / "data/raw").mkdir(parents=True)
    (tmp_path / ".zmeshignore").write_text("data/\n")
    assert settings.describe([tmp_path / named])
    with pytest.raises(ConfigError, match=r"\.zmeshignore hides \S*/data from"):
        settings.describe([tmp_path, tmp_path / named])


@pytest.mark.parametrize(("target", "result"), [("file", "EIO"), ("../../outside/file", b"public")])
def test_an_ignore_file_cannot_be_a_link_to_a_shared_file(export, target, result):
    (export.top / "shared/d/.zmeshignore").symlink_to(target)
    assert export.read(export.root + b"/d/file") == result


def test_the_variable_may_repeat_nest_and_link_directories(tmp_path, monkeypatch):
    (tmp_path / "a/b").mkdir(parents=True)
    (tmp_path / "link").symlink_to("a/b")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("ZMESH_SHARE", "~/a/b::~/a/:~/link:~/a")
    share = settings.describe(None)
    assert ([*share.roots], share.aliases) == ([f"{tmp_path}/a"], {f"{tmp_path}/link": f"{tmp_path}/a/b"})
    assert settings.describe([]) is None


def test_an_exception_fails_one_request(export, monkeypatch):
    monkeypatch.setattr(Tree, "check_move", lambda *arguments: 1 / 0)
    failed, served = export.ask(["rename", 1, 0, export.root + b"/d", export.root + b"/e"], ["stat", 2, export.root])
    assert (failed[2], "ZeroDivisionError" in failed[3], served[0]) == ("EIO", True, "reply")


def test_the_changes_that_follow_a_failed_write_are_refused(export):
    path = export.root + b"/file"
    replies = export.ask(["write", 1, 7, 99, 0, b"x"], ["remove", 2, 7, path, False], ["mkdir", 3, 8, path + b"2", 0])
    assert [kind for kind, *_ in replies] == ["error", "error", "reply"]
    assert export.read(path) == b"public"


def test_hosts_learn_that_a_worker_uses_the_disk_directly(export):
    assert export.ask(["begin", 1]) == [["reply", 1, False]]
    assert export.ask(["direct", 0], ["begin", 2]) == [["direct"], ["reply", 2, True]]


def test_a_replaced_file_is_opened_only_for_the_lookup_that_has_just_found_it(export):
    path = export.root + b"/file"
    export.ask(["open", 1, 0, 1, path, protocol.READ, 0, 0])  # the file is contended from now on
    inode = export.ask(["stat", 2, path])[0][2][0]
    os.replace(export.root + b"/d/file", path)
    for flags, outcome in (protocol.READ, "error"), (protocol.READ | protocol.LOOKED_UP, "reply"):
        assert export.ask(["open", 3, 0, 1, path, flags, 0, inode])[0][0] == outcome


def test_too_many_directories_are_refused(tmp_path):
    with pytest.raises(ConfigError, match="name one that contains them"):
        settings.describe([tmp_path] * (settings.DIRECTORIES_MAX + 1))


def test_a_pattern_with_many_stars_is_matched_at_once(export):
    (export.top / "shared/d/.zmeshignore").write_text("*_" * 12 + "*.tmp\n")
    for suffix, result in (".tmp", "ENOENT"), (".txt", b""):
        (path := export.top / f"shared/d/{'a_' * 100}{suffix}").touch()
        assert export.read(os.fsencode(path)) == result


def test_a_shared_flock_keeps_no_other_descriptor_open(export):
    path = export.root + b"/file"
    export.ask(["open", 1, 0, 1, path, protocol.READ, 0, None], ["flock", 2, 1, protocol.SHARED_LOCK])
    before = len(os.listdir("/dev/fd"))
    assert [export.read(path) for _ in range(5)] == [b"public"] * 5
    assert len(os.listdir("/dev/fd")) == before
