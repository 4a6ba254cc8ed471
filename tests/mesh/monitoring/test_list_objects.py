"""`list_objects` reports the owner, location, readers and call site of each object."""

import pathlib
from collections.abc import Iterator
from typing import Any

import numpy
import pytest

import zmesh
from tests.mesh.nodes import Nodes, on
from tests.until import until
from zmesh.util.state import list_objects

ITEMS = 100_000


@pytest.fixture
def mesh() -> Iterator[None]:
    zmesh.init("local", num_cpus=2, object_store_memory=64 << 20)
    yield
    zmesh.shutdown()


@zmesh.remote
def zeros(items: int = ITEMS) -> Any:
    return numpy.zeros(items)


@zmesh.remote
def keep(refs: list[Any], end: pathlib.Path | None = None) -> int:
    values = [zmesh.get(ref) for ref in refs]
    until(lambda: end is None or end.exists())
    return len(values)


@zmesh.remote
def put_and_wait(end: pathlib.Path) -> Any:
    ref = zmesh.put(numpy.ones(3 * ITEMS))
    until(end.exists)
    return ref


def here(offset: int = 0) -> int:
    import sys

    return sys._getframe(1).f_lineno + offset


def test_an_object_created_by_put_is_listed_with_its_call_site_and_readers(mesh: None) -> None:
    ref, line = zmesh.put(numpy.zeros(ITEMS)), here()
    (row,) = list_objects()
    assert row["made_at"] == f"{__file__}:{line}"
    assert (row["function"], row["state"], row["copies"], row["refs"], row["readers"], row["holders"]) == (
        "put",
        "memory",
        1,
        1,
        0,
        0,
    )
    assert row["object_id"] == ref.hex()
    assert 8 * ITEMS < row["size"] < 8 * ITEMS + 1000
    view = zmesh.get(ref)
    assert list_objects()[0]["readers"] == 1
    del view, ref
    assert list_objects() == []


def test_a_task_result_is_listed_with_its_call_site(mesh: None) -> None:
    first, line = zeros.remote(), here()
    zmesh.get(first)
    second, later = zeros.remote(ITEMS + 1), here()
    zmesh.get(second)
    small = zeros.remote(1)
    zmesh.get(small)
    rows = list_objects()
    assert [row["made_at"] for row in rows] == [f"{__file__}:{later}", f"{__file__}:{line}"]
    assert {row["function"] for row in rows} == {"zeros"}


def test_objects_borrowed_and_owned_by_tasks_are_listed(mesh: None, tmp_path: pathlib.Path) -> None:
    end = tmp_path / "end"
    ref = zmesh.put(numpy.zeros(ITEMS))
    reader, owner = keep.remote([ref], end), put_and_wait.remote(end)
    until(lambda: len(rows := list_objects()) >= 2 and rows[1]["holders"] >= 1)
    rows = list_objects()
    assert rows[0]["owner"] != rows[1]["owner"]
    assert rows[0]["owner_pid"] != rows[1]["owner_pid"]
    assert rows[0]["function"] == "put"
    assert rows[0]["made_at"]
    end.touch()
    assert zmesh.get(reader) == 1
    assert zmesh.get(zmesh.get(owner)).sum() == 3 * ITEMS
    assert len(list_objects(limit=1)) == 1


def test_spilled_objects_are_listed_as_on_disk(mesh: None) -> None:
    refs = [zmesh.put(numpy.zeros(10 * ITEMS)) for _ in range(20)]
    states = [row["state"] for row in list_objects()]
    assert len(states) == len(refs)
    assert states.count("disk") >= 10


@pytest.mark.slow
def test_a_remote_client_sees_the_objects_of_all_hosts(
    nodes: Nodes, tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "empty").mkdir()
    monkeypatch.chdir(tmp_path / "empty")  # a guest's working directory would be an object too
    a, b = nodes.start(), nodes.start()
    nodes.await_members(a, 2)
    zmesh.init(a.address)
    result, put = zeros.options(**on(b)).remote(), zmesh.put(numpy.zeros(2 * ITEMS))
    zmesh.wait([result])
    first, second = (row for row in list_objects() if row["object_id"] in (put.hex(), result.hex()))
    assert (first["object_id"], first["state"], first["made_at"]) == (put.hex(), "memory", f"{__file__}:{here(-3)}")
    assert (second["object_id"], second["state"]) == (result.hex(), "elsewhere")


@pytest.mark.slow
def test_copies_on_other_hosts_are_counted(nodes: Nodes) -> None:
    a, b = nodes.start(), nodes.start()
    nodes.await_members(a, 2)
    zmesh.init(a.name)
    result, put = zeros.options(**on(b)).remote(), zmesh.put(numpy.zeros(2 * ITEMS))
    assert zmesh.get(keep.options(**on(b)).remote([put])) == 1
    zmesh.wait([result])
    first, second = list_objects()
    assert (first["object_id"], first["state"], first["copies"]) == (put.hex(), "memory", 2)
    assert (second["object_id"], second["state"], second["copies"]) == (result.hex(), "elsewhere", 1)
    assert first["node"] == second["node"] == a.id
