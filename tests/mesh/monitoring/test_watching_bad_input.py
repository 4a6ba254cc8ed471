"""Monitoring copes with awkward tasks: broken exception messages, endless lines and misleading names."""

import json
import os
import pathlib
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import zmesh
from tests.until import until
from zmesh.exceptions import ConfigError, TaskCancelledError
from zmesh.util.state import list_failures, list_tasks
from zmesh.watch.metrics import exposition
from zmesh.watch.watch import Watch

NAMES = ("<img src=x onerror=alert(1)>", 'a"b\\c{}\n\x1b[31m\u202e', "long" * 2500, "", "others")


@pytest.fixture(scope="module", autouse=True)
def mesh() -> Iterator[None]:
    zmesh.init("local", num_cpus=2, log_to_driver=False)
    yield
    zmesh.shutdown()


class Mute(Exception):
    def __str__(self) -> str:
        raise RuntimeError("no text")


class Talkative(Exception):
    def __str__(self) -> str:
        return "\ud800\x00 and on" * 1_000_000


@zmesh.remote(max_retries=0)
def fail(kind: type[Exception]) -> None:
    raise kind


def test_an_error_is_listed_even_if_its_message_is_unprintable_or_huge() -> None:
    refs = [fail.remote(kind) for kind in (Mute, Talkative)]
    zmesh.wait(refs, num_returns=2)
    rows = {row["task_id"]: row for row in list_tasks(filters=[("state", "=", "FAILED")])}
    kinds = [f"{__name__}.Mute", f"{__name__}.Talkative"]
    assert [rows[ref.task_id()]["error_type"] for ref in refs] == kinds
    assert all(len(row["error"]) < 5000 for row in rows.values())
    assert {row["error_type"] for row in list_failures()} >= set(kinds)


class Endless(Exception):
    """Its `__str__` never returns. The argument is a file that is created when `__str__` starts."""

    def __str__(self) -> str:
        self.args[0].touch()
        while True:
            time.sleep(0.01)


def test_a_task_stuck_formatting_its_error_is_listed_as_running_and_can_be_cancelled(tmp_path: pathlib.Path) -> None:
    def work() -> None:
        raise Endless(tmp_path / "began")

    ref = zmesh.remote(max_retries=0)(work).remote()
    until((tmp_path / "began").exists)
    (row,) = [entry for entry in list_tasks() if entry["task_id"] == ref.task_id()]
    assert row["state"] == "RUNNING"
    zmesh.cancel(ref)
    with pytest.raises(TaskCancelledError):
        zmesh.get(ref)


def test_a_truncated_task_list_reports_how_many_rows_were_omitted(tmp_path: pathlib.Path) -> None:
    zmesh.get([write.remote(b"", 1) for _ in range(20)])
    task = zmesh.remote(lambda: until((tmp_path / "end").exists)).options(name="waits")
    refs = [task.remote() for _ in range(12)]
    watch = Watch()
    until(lambda: len(watch.tasks(state="running", function="waits")["rows"]) == 2)
    reply = watch.tasks(state="queued", limit=5)
    assert len(reply["rows"]) + reply["more"] == 10
    (tmp_path / "end").touch()
    zmesh.get(refs)


@pytest.mark.parametrize("name", NAMES)
def test_a_function_has_the_same_name_in_all_monitoring_views(name: str, tmp_path: pathlib.Path) -> None:
    end = tmp_path / "end"

    def work(number: int) -> None:
        until(lambda: not number or end.exists())
        raise ValueError

    task = zmesh.remote(max_retries=0)(work).options(name=name)
    refs = [task.remote(number) for number in range(5)]
    zmesh.wait(refs)
    watch = Watch()
    until(lambda: len([row for row in watch.tasks()["rows"] if row["state"] == "RUNNING"]) == 2)
    now = watch.now()
    rows = {row["task_id"]: row for row in watch.tasks(limit=1000)["rows"]}
    (shown,) = {rows[ref.task_id()]["function"] for ref in refs}
    assert len(shown) < 200
    assert len(watch.tasks(function=shown)["rows"]) >= 5
    end.touch()
    zmesh.wait(refs, num_returns=5)
    (counts,) = [entry for entry in now["functions"] if entry["function"] == shown]
    assert (counts["failed"], counts["running"], counts["queued"]) == (1, 2, 2)
    json.dumps(now).encode()
    exposition(watch.metrics()).encode()


@zmesh.remote
def write(data: bytes, times: int) -> None:
    for _ in range(times):
        os.write(1, data)


def test_logs_split_very_long_lines_and_keep_binary_output() -> None:
    watch = Watch()
    zmesh.get(write.remote(b"x" * 65536, 320))  # 20 MB without a newline, of which 8 MB are kept
    zmesh.get(write.remote(b"\nhalf \xe2\x82\n\x00\xff\x1b[2J\nend\n", 1))
    until(lambda: any(row["text"] == "end" for row in watch.logs(tail=5)["rows"]))
    rows = watch.logs(tail=100)["rows"]
    assert "half \ufffd" in [row["text"] for row in rows]
    assert max(len(row["text"]) for row in rows) <= 1 << 20
    assert any(row["text"].startswith("xxx") for row in rows)


@pytest.mark.parametrize("limit", [-1, 0, 1.5, "many"])
def test_an_invalid_limit_is_rejected(limit: Any) -> None:
    for ask in (list_tasks, list_failures, Watch().actors, Watch().workers, Watch().objects):
        with pytest.raises((ConfigError, ValueError, TypeError), match="limit"):
            ask(limit=limit)


def test_concurrent_monitoring_clients_get_the_same_counts() -> None:
    with ThreadPoolExecutor(50) as threads:
        answers = list(threads.map(lambda _: Watch().now(), range(50)))
    answers.append(Watch().now())
    # On a busy machine a process may not reply in time. It is then listed under "silent".
    assert len({answer["tasks"]["done"] for answer in answers if not answer["silent"]}) == 1
