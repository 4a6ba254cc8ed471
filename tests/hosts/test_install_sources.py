"""What `zmesh up --install` reads on this machine: its packages and its indexes."""

import importlib.metadata
import json
import os
import sys
import zipfile

import pytest
from click.testing import CliRunner

from cli.node import up
from zmesh._install import build, indexes, packages, wheels


@pytest.fixture
def no_settings(tmp_path, monkeypatch):
    for name in [name for name in os.environ if name.startswith(("PIP_", "UV_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("PIP_CONFIG_FILE", os.devnull)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))


def installed(site, name, files=(), origin=None, tag="py3-none-any"):
    info = site / f"{name}-1.0.dist-info"
    info.mkdir(parents=True)
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: 1.0\n")
    (info / "WHEEL").write_text(f"Wheel-Version: 1.0\nTag: {tag}\n")
    (info / "RECORD").write_text(
        "".join(f"{file},,\n" for file in [f"{info.name}/METADATA", f"{info.name}/WHEEL", *files])
    )
    if origin:
        (info / "direct_url.json").write_text(json.dumps(origin))
    return info


def test_hosts_get_only_the_indexes_that_they_can_reach(no_settings, tmp_path, monkeypatch):
    monkeypatch.setenv("PIP_INDEX_URL", "https://me:secret@a.invalid/simple")
    monkeypatch.setenv("PIP_EXTRA_INDEX_URL", "file:///wheels http://localhost:3141 https://b.invalid")
    monkeypatch.setenv("PIP_FIND_LINKS", "/wheels")
    assert indexes.read().for_hosts() == {
        "UV_DEFAULT_INDEX": "https://me:secret@a.invalid/simple",
        "UV_INDEX": "https://b.invalid",
        "UV_INDEX_STRATEGY": "unsafe-first-match",
    }
    (tmp_path / "uv").mkdir()
    (tmp_path / "uv/uv.toml").write_text('[[index]]\nname = "lab"\nurl = "https://c.invalid"\n')
    monkeypatch.setenv("UV_INDEX_LAB_PASSWORD", "secret")
    assert indexes.read().for_hosts() == {"UV_INDEX": "lab=https://c.invalid", "UV_INDEX_LAB_PASSWORD": "secret"}


def test_a_copy_has_the_scripts_and_data_of_a_package(tmp_path):
    files = ["tool.py", "__pycache__/tool.pyc", "../../../bin/tool", "../../../share/tool.txt"]
    site = tmp_path / "lib/python3/site-packages"
    info = installed(site, "tool", files)
    for name in files:
        (site / name).parent.mkdir(exist_ok=True)
        (site / name).write_text("#!/only/here/python3\npass\n")
    distribution = importlib.metadata.Distribution.at(info)
    archive = wheels.of_installed(distribution, is_local=True)
    archive.write(tmp_path / "copy.whl")
    with zipfile.ZipFile(tmp_path / "copy.whl") as wheel:
        names = [name for name in wheel.namelist() if ".dist-info" not in name]
        assert names == ["tool.py", "tool-1.0.data/scripts/tool", "tool-1.0.data/data/share/tool.txt"]
        assert wheel.read("tool-1.0.data/scripts/tool") == b"#!python\npass\n"
    assert wheels.of_installed(distribution, is_local=True).key == archive.key
    (site / "tool.py").write_text("changed")
    assert wheels.of_installed(distribution, is_local=True).key != archive.key


def test_each_kind_of_package_has_its_sources(tmp_path, monkeypatch):
    site = tmp_path / "lib/python3/site-packages"
    git = {"url": "https://git.invalid/x", "vcs_info": {"vcs": "git", "commit_id": "abc"}}
    installed(site, "indexed")
    installed(site, "cloned", origin=git, tag="cp311-abi3-macosx_11_0_arm64")
    installed(site, "gone", origin={"url": (tmp_path / "gone").as_uri(), "dir_info": {"editable": True}})
    (installed(site, "debian") / "INSTALLER").write_text("debian")
    forged = installed(site, "forged", origin={"url": "file:///feedstock", "dir_info": {}})
    (site / "interrupted-1.0.dist-info").mkdir()
    (tmp_path / "conda-meta").mkdir()
    for name, files, depends in [
        ("forged", [str(forged.relative_to(tmp_path) / "METADATA")], []),
        ("samtools", ["bin/samtools"], ["htslib >=1"]),
        ("htslib", ["lib/libhts.so"], []),
    ]:
        (tmp_path / f"conda-meta/{name}.json").write_text(
            json.dumps({"name": name, "files": files, "depends": depends})
        )
    with monkeypatch.context() as patch:
        patch.setattr(packages, "distributions", lambda path: importlib.metadata.distributions(path=[str(site)]))
        patch.setattr(sys, "prefix", str(tmp_path))
        patch.setattr(sys, "base_prefix", str(tmp_path))
        inventory = packages.take_inventory("uv", indexes.Indexes({}, no_index=True), tmp_path)
    assert {row["name"]: [source["kind"] for source in row["sources"]] for row in inventory.same_platform} == {
        "zmesh": ["archive"],
        "cloned": ["archive"],
        "debian": ["wheel"],
        "forged": ["wheel"],
        "indexed": ["wheel", "archive"],
    }
    assert inventory.other_platform[1]["sources"][0]["location"] == "cloned @ git+https://git.invalid/x@abc"
    assert inventory.conda_programs == ["samtools"]
    assert inventory.notes == [
        "gone cannot be reproduced: it is editable, and its project is gone",
    ]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ([], "needs --hosts"),
        (["--hosts", "h.invalid", "--name", "../x"], "not a valid name"),
        (["--hosts", "h.invalid"], "needs uv"),
    ],
)
def test_install_is_refused_before_any_host_is_contacted(arguments, message, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setitem(sys.modules, "uv", None)
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    assert message in str(CliRunner().invoke(up, ["--install", *arguments]).exception)


@pytest.mark.parametrize(
    ("recorded", "chosen", "is_built"),
    [
        ({"env": "1.0"}, "env", False),
        ({"env": "2.0"}, "env-2", True),
        ({"env": "2.0", "env-2": "1.0"}, "env-2", False),
        ({"env-2": "1.0"}, "env-2", False),
        ({"env-2": "2.0"}, "env", True),
    ],
)
def test_an_environment_whose_packages_were_changed_is_built_again_beside_it(
    recorded, chosen, is_built, tmp_path, monkeypatch, capsys
):
    for name, version in recorded.items():
        (site := tmp_path / name / "lib/python3/site-packages").mkdir(parents=True)
        installed(site, "meter")
        (tmp_path / name / build.READY_FILE).write_text(json.dumps({"versions": {"meter": version}}))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("UV", "uv")
    monkeypatch.setattr(build, "_is_usable", lambda python: True)
    monkeypatch.setattr(build._Builder, "build", lambda builder: {"built": True})
    build.main({"environment": "env", "archives": {}, "packages": []})
    reply = json.loads(capsys.readouterr().out)
    assert (reply["environment"], "built" in reply) == (chosen, is_built)
    assert all((tmp_path / name / "lib").exists() for name in recorded)
