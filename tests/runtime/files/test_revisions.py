"""Generated edits of a directory: every revision equals it, and costs about what has changed."""

import os
import random
import weakref

import pytest

from zmesh._options import archives
from zmesh._options.environments import packages_in
from zmesh._runtime.files import cache, layout
from zmesh._runtime.files.sending import revisions
from zmesh._runtime.files.sending.sent import SentDirectories
from zmesh._runtime.worker.environments import Environment


class Ref:
    def __init__(self, data):
        self.data, self.id = data, os.urandom(8)

    def binary(self):
        return self.id


def contents(directory):
    return {path.relative_to(directory): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@pytest.mark.parametrize("seed", [0, 1])
def test_revisions_equal_the_directory_and_old_ones_are_released(seed, tmp_path, monkeypatch):
    monkeypatch.setenv("ZMESH_CACHE_DIR", str(tmp_path / "cache"))
    for module, name, value in ((revisions, "LAYERS_MAX", 4), (revisions, "KEPT_MAX", 6), (cache, "PARTS_MAX", 8)):
        monkeypatch.setattr(module, name, value)
    rng, root, stored, sizes, in_use = random.Random(seed), tmp_path / "project", weakref.WeakValueDictionary(), [], {}
    (root / "sub").mkdir(parents=True)
    (root / "large").write_bytes(rng.randbytes(100_000))

    def store(data):
        ref = Ref(data)
        stored[ref.id] = ref
        sizes.append(len(data))
        return ref

    sent, worker = (
        revisions.Revisions(store, lambda: in_use),
        Environment(lambda oid: stored[oid].data),
    )
    for step in range(60):
        for path in (root / rng.choice(["", "sub"]) / rng.choice("abcd") for _ in range(2)):
            path.unlink(missing_ok=True)
            if rng.random() < 0.8:
                path.write_text(rng.choice("xyz"))
                os.utime(path, (step, step))
        files = archives.files_of(str(root), module=False)
        revision = sent.pack(str(root), files)
        names = layout.encode(layout.Layout(modified_ns={file.name: 0 for file in files}))
        assert contents(tmp_path / worker.files._revision(*revision, names)) == contents(root)
        if step == 5:
            in_use[revision.digest] = revision
    assert all(oid in stored for revision in in_use.values() for _, oid in packages_in({"program": revision}))
    assert len(stored) < 15
    assert sum(sizes) < 150_000
    assert len(list(tmp_path.glob("cache/part-*.lock"))) < 15


def test_an_unchanged_directory_keeps_its_layered_revision(tmp_path, monkeypatch):
    monkeypatch.setattr("zmesh._runtime.files.sending.sent.SETTLED_NS", 0)
    directories = SentDirectories()
    sent = revisions.Revisions(Ref, set)

    def options():
        return directories.options(str(tmp_path), sent.pack)

    for name in ("a.py", "b.py"):
        (tmp_path / name).write_text(name)
        options()
    assert isinstance(options()["program"][1], tuple)
    assert options() is options()
