"""The public surface may grow, but nothing that a release offered may go or become narrower.

    python -m tests.releases.test_surface COMMIT      records the surface of this checkout, which must be at COMMIT

A snapshot is never edited. It shows what exists, not how it behaves.
"""

import ast
import gzip
import importlib
import json
import multiprocessing
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import pytest

import zmesh
from tests.releases import surface_names as names
from tests.releases.surface_live import live_change, observed_mesh

SNAPSHOTS = Path(__file__).with_name("surface")
OBSERVATIONS_MAX = 5  # on a busy machine, some counters and reports appear late


@pytest.fixture(scope="module")
def snapshots():
    """The surface of each release, by its commit."""
    files = sorted(SNAPSHOTS.glob("*.json.gz"))
    assert files
    return {file.name.partition(".")[0]: json.loads(gzip.decompress(file.read_bytes())) for file in files}


def entries_of(snapshots, part):
    return {(commit, entry): old for commit, snapshot in snapshots.items() for entry, old in snapshot[part].items()}


@pytest.fixture
def libraries():
    for package in ("gymnasium", "joblib", "optuna", "polars", "prometheus_client", "uvicorn"):
        pytest.importorskip(package)


def changes(entries, compare):
    return {key: change for key, old in entries.items() if (change := compare(key[1], old))}


def missing_from_modules():
    """Return what is gone of the modules of each release, and of the public names that they defined."""
    missing = []
    for file in SNAPSHOTS.glob("*-modules.txt"):
        for module, *defined in map(str.split, file.read_text().splitlines()[1:]):
            try:
                found = names.load(module)
            except names.MissingPackageError:
                continue
            except ImportError:
                missing.append(module)
            else:
                missing += [f"{module}:{name}" for name in defined if not hasattr(found, name)]
    return missing


def test_an_old_module_path_is_the_same_module():
    program = """
import zmesh
assert zmesh.api.get is zmesh.get
from zmesh.executor import Executor
import zmesh.object_ref, zmesh.runtime.values.task_errors, zmesh._runtime.values.task_errors as current
from zmesh.core.watching import client_answers
assert (Executor, zmesh.object_ref.ObjectRef) == (zmesh.Executor, zmesh.ObjectRef)
assert zmesh.runtime.values.task_errors is current and current.__spec__.name == current.__name__
assert client_answers.__name__ == "zmesh._core.monitoring.client_reports"
"""
    subprocess.run([sys.executable, "-c", program], check=True)
    with pytest.raises(ModuleNotFoundError, match=r"zmesh\.runtime\.absent"):
        importlib.import_module("zmesh.runtime.absent")


@pytest.mark.usefixtures("libraries")
def test_names_and_signatures(snapshots):
    # In another process: this imports torch, Lightning and Transformers, which would slow down later tests.
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        assert pool.submit(missing_from_modules).result() == []
        assert pool.submit(changes, entries_of(snapshots, "names"), names.name_change).result() == {}


@pytest.mark.expects_warnings("serve.ignored_option")
def test_options(snapshots):
    assert changes(entries_of(snapshots, "options"), names.option_change) == {}


def test_commands_and_flags(snapshots):
    commands = names.record_commands()
    released = entries_of(snapshots, "commands")
    assert changes(released, lambda entry, old: names.command_change(old, commands.get(entry))) == {}


@pytest.mark.usefixtures("libraries")
def test_exit_codes_json_keys_routes_and_metrics(snapshots):
    missing = entries_of(snapshots, "live")
    with tempfile.TemporaryDirectory(prefix="zt-") as folder, observed_mesh(Path(folder)) as observe:
        for _ in range(OBSERVATIONS_MAX):
            seen = observe()
            found = changes(missing, lambda entry, old, seen=seen: live_change(old, seen.get(entry)))
            missing = {entry: missing[entry] for entry in found}
            if not missing:
                break
            time.sleep(2)
    assert found == {}


@pytest.mark.parametrize(
    ("replacement", "change"),
    [
        (lambda a, b=1, c=2, *, d=None: 0, ""),
        (lambda a: 0, "b is gone"),
        (lambda a, b=2: 0, "the default of b was 1, and is 2"),
        (lambda a, c=0, b=1: 0, "b has another position"),
        (lambda a, /, b=1: 0, "a can no longer be passed by name"),
        (lambda a, b=1, *, c: 0, "c is newly required"),
        (None, "callable was True"),
    ],
)
def test_a_narrower_signature_is_noticed(replacement, change, monkeypatch):
    monkeypatch.setattr(names, "is_ours", callable)
    monkeypatch.setattr(zmesh, "put", replacement)
    assert names.name_change("zmesh:put", names.describe(lambda a, b=1: 0)) == change


def record_modules(commit):
    """Return the text of COMMIT-modules.txt, for the modules that have no underscore at the start of any part."""
    root = Path(zmesh.__file__).parents[1]
    lines = [f"# The public modules of {commit}, each with its public classes and functions."]
    for file in sorted(root.glob("zmesh/**/*.py")):
        module = ".".join(file.relative_to(root).with_suffix("").parts).removesuffix(".__init__")
        if "._" not in module and file.with_name("__init__.py").exists():
            defined = [node.name for node in ast.parse(file.read_text()).body if getattr(node, "name", "_")[0] != "_"]
            lines.append(" ".join([module, *sorted(set(defined))]))
    return "\n".join(lines) + "\n"


def record():
    text = names.user_documentation(Path(__file__).resolve().parents[2])
    observations = []
    with tempfile.TemporaryDirectory(prefix="zt-") as folder, observed_mesh(Path(folder)) as observe:
        for _ in range(2):  # only what is there both times is required later
            time.sleep(5)
            observations.append(observe())
    return {
        "names": names.record_names(text),
        "options": names.record_options(text),
        "commands": names.record_commands(),
        "live": {entry: sorted(seen) for entry, seen in observations[0].items() if entry in observations[1]},
    }


if __name__ == "__main__":
    content = json.dumps(record(), sort_keys=True, indent=1).encode()
    (SNAPSHOTS / f"{sys.argv[1]}.json.gz").write_bytes(gzip.compress(content, mtime=0))
    (SNAPSHOTS / f"{sys.argv[1]}-modules.txt").write_text(record_modules(sys.argv[1]))
