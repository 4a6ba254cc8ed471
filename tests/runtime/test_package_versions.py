"""_runtime/program/package_versions.py: what workers report, and how often the program warns."""

import sys

import pytest

from zmesh._runtime.host import packages
from zmesh._runtime.program import package_versions
from zmesh._runtime.program.package_versions import HOSTS_NAMED_MAX, ImportWatch, VersionWarnings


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
