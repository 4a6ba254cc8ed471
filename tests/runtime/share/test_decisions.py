"""The parts without I/O against models that work byte by byte, and the bound of the cache."""

import ast
import os
import random
import shutil
from pathlib import Path

from zmesh._runtime.share.export import patches
from zmesh._runtime.share.locks import Lock, LockTable
from zmesh._runtime.share.mount import cache
from zmesh._runtime.share.protocol import EXCLUSIVE_LOCK, UNLOCK


def test_decisions_use_no_clock_thread_socket_or_file():
    package = Path(cache.__file__).parents[1]
    paths = [path for path in package.glob("mount/*.py") if path.stem not in ("device", "cache")]
    paths += [
        package / f"{name}.py" for name in ("locks", "export/patches", "export/leases", "export/sender", "window")
    ]
    pure = {"collections", "contextlib", "errno", "functools", "itertools", "math", "msgpack", "os", "re", "stat"}
    for path in paths:
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Import | ast.ImportFrom):
                for name in [node.module] if isinstance(node, ast.ImportFrom) else [part.name for part in node.names]:
                    assert name.partition(".")[0] in {*pure, "struct", "typing", "zlib", "zmesh"}, path
                    assert not name.startswith("zmesh._system"), path
            elif isinstance(node, ast.Attribute) and getattr(node.value, "id", None) == "os":
                assert node.attr.isupper(), path


def test_record_locks():
    rng, table, model = random.Random(0), LockTable(), [{} for _ in range(12)]
    for _ in range(5000):
        owner, kind = (rng.choice([b"a", b"b"]), rng.randrange(2)), rng.choice([0, 1, UNLOCK, UNLOCK])
        start, end = sorted(rng.sample(range(13), 2))
        others = [held for byte in model[start:end] for other, held in byte.items() if other != owner]
        is_refused = kind != UNLOCK and bool(others) and EXCLUSIVE_LOCK in (kind, *others)
        lock = Lock(*owner, 0, kind, start, end)
        assert bool(table.conflict(lock)) == is_refused
        if not is_refused:
            table.apply(lock)
            for byte in model[start:end]:
                byte.pop(owner, None) if kind == UNLOCK else byte.update({owner: kind})
        assert [n for gap in table.gaps(start, end) for n in range(*gap)] == [
            n for n in range(start, end) if not model[n]
        ]


def test_a_patch_keeps_the_changes_of_both_sides_or_is_refused():
    rng = random.Random(0)
    for _ in range(2000):
        base = bytes(rng.choices([0, 0, 1, 255], k=40))
        ours, theirs = (bytes(rng.randrange(3) if rng.random() < 0.15 else byte for byte in base) for _ in range(2))
        triples, runs = [*zip(base, ours, theirs, strict=True)], patches.merge(base.rstrip(b"\0"), ours, theirs)
        assert (runs is None) == any(old not in both for old, *both in triples)
        merged = bytearray(theirs)
        for start, run in runs or ():
            merged[start : start + len(run)] = run
        assert runs is None or merged == bytes(other if own == old else own for old, own, other in triples)


def test_the_cache_stays_near_its_bound_and_keeps_what_is_used(tmp_path, monkeypatch):
    monkeypatch.setattr(cache, "FREE_BYTES_MIN", 0)
    rng, blocks, favourite = random.Random(0), cache.BlockCache(str(tmp_path), cache.SHARDS << 21), bytes(16)
    blocks.put(favourite, b"kept")
    for _ in range(600):
        blocks.put(b"\0" + rng.randbytes(15), bytes(10_000))
        assert blocks.get(favourite) == b"kept"
    assert 1 << 20 < sum(path.stat().st_size for path in tmp_path.glob("unlocked/*/*/*")) < 1 << 21


def test_the_cache_may_be_deleted_while_it_is_in_use(tmp_path, monkeypatch):
    monkeypatch.setattr(cache, "FREE_BYTES_MIN", 0)
    blocks = cache.BlockCache(str(tmp_path / "cache"))
    shutil.rmtree(tmp_path / "cache")
    twin = blocks.new_twin()
    twin.write(0, b"page")
    assert twin.read(0, 4) == b"page"
    twin.close()
    shutil.rmtree(tmp_path / "cache")
    blocks.put(bytes(16), b"block")
    assert blocks.get(bytes(16)) == b"block"


def test_a_twin_keeps_what_is_written_and_is_unreadable_on_the_disk(tmp_path):
    rng, twin, model = random.Random(0), cache.TwinFile(str(tmp_path)), bytearray(60_000)
    for _ in range(1000):
        offset, size = (rng.choice([rng.randrange(30_000), 4096 * rng.randrange(7)]) for _ in range(2))
        if rng.random() < 0.3:
            twin.truncate(offset)
            model[offset:] = bytes(len(model) - offset)
        else:
            model[offset : offset + size] = data = (b"a token" * size)[:size]
            twin.write(offset, data)
        offset, size = rng.randrange(30_000), rng.randrange(30_000)
        assert twin.read(offset, size) == model[offset : offset + size]
        assert b"a token" not in os.pread(twin._fd, len(model), 0)
    twin.close()
