"""What a release has left on a host is still found, kept and reused."""

import contextlib
import json
import os
import stat
import sys
from pathlib import Path

import pytest

from tests.releases.host_fixtures import FIXTURES
from zmesh._install import build, nodes
from zmesh._jobs import record_files
from zmesh._runtime.files import cache, changes, leftovers
from zmesh._runtime.files.jobs import copies
from zmesh._runtime.files.jobs.placing import Download

STATE = "home/.local/state/zmesh/a"  # recorded since 0.5.0


@pytest.fixture(params=sorted(FIXTURES.glob("*.json")), ids=lambda path: path.stem)
def host(request, tmp_path, monkeypatch):
    for name, (mode, modified_ns, text) in json.loads(request.param.read_text()).items():
        (path := tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        if stat.S_ISLNK(mode):
            path.symlink_to(text)
        elif stat.S_ISDIR(mode):
            path.mkdir(stat.S_IMODE(mode))
        else:
            path.write_text(text, errors="surrogateescape")
            path.chmod(stat.S_IMODE(mode))
            os.utime(path, ns=(modified_ns, modified_ns))
    monkeypatch.setenv("ZMESH_CACHE_DIR", str(tmp_path / "home/.cache/zmesh"))
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    return tmp_path


def listed():
    return sorted(Path(path).read_text().strip() for _, path, _ in leftovers.list_leftovers())


def test_the_files_of_tasks_and_jobs_survive_eviction_until_they_are_removed(host):
    for folder in ("", changes.PROJECTS):
        cache.Cache(os.path.join(cache.cache_root(), folder), 0).get("work-0", os.mkdir)
    has_jobs = (host / STATE).exists()
    assert listed() == ["job", "killed", *["unfetched"] * has_jobs, "working_dir"]
    leftovers.remove_leftovers()
    assert list(host.rglob("out.txt")) == []


@pytest.mark.parametrize("host", [FIXTURES / "16dc45a2.json"], indirect=True, ids=lambda path: path.stem)
def test_the_record_of_a_job_leads_to_its_unfetched_files(host, monkeypatch):
    monkeypatch.setattr(
        record_files, "_job_folders", lambda _: [*map(str, (host / STATE).iterdir()), str(host / "run")]
    )
    (job,) = [record for record in record_files.RecordFiles("").load() if not record.deleted]
    assert (job.order.name, job.exit_code, job.output) == ("unfetched", 0, b"written\n")
    outcome = copies.find(job.job_id)
    assert (outcome.attempt, outcome.root, job.order.upload.root) == (0, "/tmp/home/project", "/tmp/home/project")
    assert copies.awaits_fetch(outcome.copy)
    (change,) = outcome.changes
    (project := host / "project").mkdir()
    with contextlib.ExitStack() as cleanup:
        download = Download(outcome, str(project), cleanup)
        download.append(change, *copies.read(outcome.copy, [(change.name, change.metadata, 0, change.metadata.size)]))
        assert list(download.obstacles()) == []
        download.apply()
    assert {path.name: path.read_text() for path in project.iterdir()} == {"out.txt": "unfetched\n"}


def test_an_installed_environment_is_reused_and_keeps_its_archives(host, monkeypatch):
    monkeypatch.chdir(host / "home/.local/share/zmesh/a/default")
    environment, archives = Path("current").resolve(), os.listdir(build.ARCHIVES)
    for info in environment.glob("lib/*/*/*.dist-info"):
        (info / "METADATA").write_text("Name: {}\nVersion: {}\n".format(*info.stem.split("-")))
    (environment / "bin").mkdir()
    (environment / "bin/python").write_text(f'#!/bin/sh\nexec {sys.executable} "$@"\n')
    (environment / "bin/python").chmod(0o755)
    nodes.remove_unused()
    chosen, reply = build._choose(environment.name)
    assert (chosen, "zmesh" in reply["versions"]) == (environment, True)
    assert os.listdir(build.ARCHIVES) == archives != []
