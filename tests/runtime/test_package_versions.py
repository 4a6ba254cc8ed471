"""_runtime/program/package_versions.py: what workers report, and how often the program warns."""

import sys
import zlib

import msgpack
import pytest

from zmesh._runtime.host import packages
from zmesh._runtime.program import outdated_modules, package_versions
from zmesh._runtime.program.package_versions import HOSTS_NAMED_MAX, ImportWatch, VersionWarnings
from zmesh.exceptions import RuntimeEnvError


def test_a_version_is_reported_for_a_limited_number_of_hosts_but_another_one_still_is():
    warnings = VersionWarnings()
    texts = [warnings.warning(f"h{host}", [("pytest", "0.1")]) for host in range(HOSTS_NAMED_MAX + 1)]
    assert list(map(bool, texts)) == [True] * HOSTS_NAMED_MAX + [False]
    assert f"pip install pytest=={pytest.__version__}" in warnings.warning("last", [("pytest", "0.2")])


@pytest.mark.parametrize("is_link", [False, True])
def test_packages_in_the_cache_are_compared_only_if_they_belong_to_the_host(tmp_path, monkeypatch, is_link):
    of_program, cache = package_versions.summary(), tmp_path / "cache"
    cache.mkdir()
    ((tmp_path if is_link else cache) / "site/pytest-0.1.dist-info").mkdir(parents=True)
    if is_link:
        (cache / "site").symlink_to(tmp_path / "site")
    monkeypatch.setattr(sys, "path", [str(cache / "site"), *sys.path])
    reports = []
    ImportWatch(of_program, str(cache), (), reports.append).check()
    assert reports == ([[("pytest", "0.1")]] if is_link else [])


def test_a_distribution_that_only_a_subprocess_imports_is_reported(tmp_path, monkeypatch):
    of_program, reports = package_versions.summary(), []
    for name in "first", "second", "tool", "unused":
        (tmp_path / f"{name}-1.0.dist-info").mkdir()
    monkeypatch.syspath_prepend(tmp_path)
    watch = ImportWatch(of_program, str(tmp_path / "cache"), (), reports.extend)
    watch.check()
    watch.add_command("python /bin/tool run.py\nimport os, first as one\nfrom second.part import name  # unused")
    watch.check()
    assert sorted(name for name, _ in reports) == ["first", "second", "tool"]


def test_a_module_that_differs_matters_only_once_it_is_imported(tmp_path, monkeypatch):
    (path := tmp_path / "settings_of_host.py").write_text("RATE = 1")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    same, other = (msgpack.packb({path.stem: zlib.crc32(text)}) for text in (b"RATE = 1", b"RATE = 2"))
    outdated_modules.require(other)
    with pytest.raises(RuntimeEnvError, match=r"settings_of_host\.py on the host"):
        __import__(path.stem)
    outdated_modules.require(same)
    assert __import__(path.stem).RATE == 1
    with pytest.raises(RuntimeEnvError):
        outdated_modules.require(other)
    outdated_modules.require(None)
    del sys.modules[path.stem]


def test_the_list_of_distributions_follows_installations_and_the_order_of_the_path(tmp_path, monkeypatch):
    first, second = tmp_path / "first", tmp_path / "second"
    first.mkdir()
    (second / "My_Tool-1.0.dist-info").mkdir(parents=True)
    monkeypatch.setattr(sys, "path", [str(first), str(second)])
    assert packages.versions() == {"my-tool": "1.0"}
    (second / "My_Tool-1.0.dist-info").rename(second / "My_Tool-2.0.dist-info")
    assert packages.versions() == {"my-tool": "2.0"}
    (first / "my.tool-3.0.dist-info").mkdir()
    assert packages.versions() == {"my-tool": "3.0"}
