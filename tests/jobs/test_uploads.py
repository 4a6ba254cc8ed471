"""What a job takes along from a remote client, without a mesh."""

from unittest import mock

import pytest

from zmesh._api import job_files
from zmesh._install import nodes


@pytest.mark.parametrize(
    ("command", "scripts"),
    [
        ("make && ./sim", ["Makefile"]),
        ("cc -o sim sim.c; ./sim", []),
        ("git pull && python new.py", []),
        ("time ./sim | python new.py", ["sim", "new.py"]),
        ("python -m new", ["new.py"]),
    ],
)
def test_a_host_needs_the_scripts_of_the_first_command(command, scripts, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("Makefile", "sim", "new.py"):
        (tmp_path / name).touch(0o700)
    assert job_files.needs_of(command) == (scripts, True)


@pytest.mark.expects_warnings("jobs.omitted_files")
def test_silent_hosts_get_files_and_what_cannot_be_sent_is_named(monkeypatch, caplog):
    host = {"node": "00", "host": "a", "name": "", "address": "a:1", "state": "alive", "version": "0.5.0"}
    members, answers = [host], [(host, None)]
    monkeypatch.setattr(job_files, "_members", lambda: members)
    monkeypatch.setattr(job_files, "_ask_hosts", lambda *_: answers)
    monkeypatch.setattr(job_files, "_dead_members", list)
    assert job_files.should_upload("/project", "true")
    answers[0] = host, True
    assert job_files.should_upload("/project", "true")
    monkeypatch.setenv("HOME", "/me")
    assert job_files.shared_paths("/me/a", "~/a:../b") == ["/me/a", "/me/b"]
    assert [f"cannot share /me/{name}" in caplog.text for name in "ab"] == [False, True]


@pytest.mark.expects_warnings("jobs.omitted_files")
def test_imports_that_stay_in_a_home_directory_are_named(tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "main.py").write_text("import os, model")
    (tmp_path / "model.py").write_text("import os")
    job_files.select(str(tmp_path), ["model.py"])
    assert not caplog.text
    job_files.select(str(tmp_path), ["main.py"])
    assert "model.py" in caplog.text


def test_conda_leaves_the_users_variables():
    variables = {"LD_LIBRARY_PATH": "/env/lib:/cuda", "CATALOG": "file:///env/xml", "EMPTY": ""}
    assert nodes._without_prefix(variables, "/env") == {"LD_LIBRARY_PATH": "/cuda", "EMPTY": ""}


@pytest.mark.parametrize(("state", "has_all"), [("suspect", False), ("left", True)])
def test_a_fetch_is_incomplete_while_a_member_does_not_respond(tmp_path, monkeypatch, state, has_all):
    host = {"node": "00", "host": "a", "name": "", "address": "a:1", "state": "alive", "version": "0.5.0"}
    answers = [(host, ([(0, "copy", str(tmp_path), {})], [])), (host | {"host": "b", "state": state}, None)]
    monkeypatch.setattr(job_files, "_ask_hosts", lambda *_: answers)
    monkeypatch.setattr(job_files, "_dead_members", list)
    monkeypatch.setattr(job_files, "require_running", lambda: None)
    monkeypatch.setattr(job_files, "PinnedTasks", lambda session: mock.Mock())
    monkeypatch.setattr("zmesh._runtime.files.returning.fetching.fetch", lambda *_, **__: [])
    assert job_files.fetch("job", 0).has_all == has_all
    monkeypatch.setattr(job_files, "_dead_members", pytest.fail)
    assert job_files.fetch("job", 0, has_succeeded=True).has_all
