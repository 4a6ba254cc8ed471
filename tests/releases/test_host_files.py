"""What a release has left on a host is still found, kept and reused."""

import json
import os
import stat
import sys
from pathlib import Path

import pytest

from tests.releases.host_fixtures import FIXTURES
from zmesh._install import build, switch
from zmesh._runtime.files import cache, copies, host_tasks


@pytest.fixture(params=sorted(FIXTURES.glob("*.json")), ids=lambda path: path.stem)
def host(request, tmp_path, monkeypatch):
    for name, (mode, modified_ns, text) in json.loads(request.param.read_text()).items():
        (path := tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        if stat.S_ISLNK(mode):
            path.symlink_to(text)
        elif stat.S_ISDIR(mode):
            path.mkdir(stat.S_IMODE(mode))
        else:
            path.write_text(text)
            path.chmod(stat.S_IMODE(mode))
            os.utime(path, ns=(modified_ns, modified_ns))
    monkeypatch.setenv("ZMESH_CACHE_DIR", str(tmp_path / "home/.cache/zmesh"))
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    return tmp_path


def listed():
    return sorted(Path(path).read_text().strip() for path, _ in host_tasks.leftovers()[1])


def test_the_files_of_tasks_and_jobs_survive_eviction_until_they_are_removed(host):
    for folder in ("", copies.PROJECTS):
        cache.Cache(os.path.join(cache.cache_root(), folder), 0).get("work-0", os.mkdir)
    assert listed() == ["job", "killed", "working_dir"]
    host_tasks.remove_leftovers(())
    assert list(host.rglob("out.txt")) == []


def test_an_installed_environment_is_reused_and_keeps_its_archives(host, monkeypatch):
    monkeypatch.chdir(host / "home/.local/share/zmesh/a/default")
    environment, archives = Path("current").resolve(), os.listdir(build.ARCHIVES)
    for info in environment.glob("lib/*/*/*.dist-info"):
        (info / "METADATA").write_text("Name: {}\nVersion: {}\n".format(*info.stem.split("-")))
    (environment / "bin").mkdir()
    (environment / "bin/python").write_text(f'#!/bin/sh\nexec {sys.executable} "$@"\n')
    (environment / "bin/python").chmod(0o755)
    switch._remove_unused()
    chosen, reply = build._choose(environment.name)
    assert (chosen, "zmesh" in reply["versions"]) == (environment, True)
    assert os.listdir(build.ARCHIVES) == archives != []
