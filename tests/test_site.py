"""The documentation site builds without warnings, and its API reference covers every public name."""

import contextlib
import importlib
import inspect
import pathlib
import pkgutil
import re
import subprocess
import sys

import pytest

ROOT = pathlib.Path(__file__).resolve().parent.parent
MODULES = (
    *("", ".util", ".data", ".tune", ".tune.schedulers", ".tune.search", ".train", ".rl", ".serve", ".serve.handle"),
    *(".as_ray", ".job_submission", ".lifecycle", ".hosts", ".pools", ".keys"),
    *(".air", ".cluster_utils", ".dag", ".runtime_env", ".train.torch"),
)

pytestmark = pytest.mark.slow  # Sphinx is in the extra `docs`
pytest.importorskip("sphinx", reason="in the extra `docs`")
pytest.importorskip("dask", reason="in the extra `libraries`")


def public_names(module):
    """Return `__all__`, or else the public functions and classes that the module defines."""
    defined = [name for name, value in vars(module).items() if inspect.getmodule(value) is module and name[0] != "_"]
    return getattr(module, "__all__", defined)


def undocumented(site):
    """Return the public functions and classes that the reference lacks. Any alias of an object counts."""
    html = (site / "docs/reference/api.html").read_text()
    entries = re.findall(r'<dl class="py (?:function|class|exception)">\s*<dt [^>]*id="([a-z_.]+)\.(\w+)"', html)
    documented = []
    for module, name in entries:
        with contextlib.suppress(ImportError):  # an integration whose framework is not installed
            documented.append(pkgutil.resolve_name(f"{module}:{name}"))
    return [
        f"{module.__name__}.{name}"
        for module in (importlib.import_module(f"zmesh{suffix}") for suffix in MODULES)
        for name in public_names(module)
        if callable(value := getattr(module, name)) and value not in documented
    ]


def test_the_site_has_each_page_and_each_public_name(tmp_path: pathlib.Path) -> None:
    command = [sys.executable, "-m", "sphinx", "-q", "-W", "--keep-going", "-c", "docs", ".", str(tmp_path)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert not done.stderr
    assert done.returncode == 0
    pages = [path.relative_to(ROOT).with_suffix("") for path in ROOT.glob("docs/**/*.md")]
    assert all((tmp_path / f"{page}.html").exists() for page in pages)
    assert (tmp_path / "index.html").exists()
    assert not undocumented(tmp_path)
