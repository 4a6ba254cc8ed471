"""What the manual of the last release shows stays, unless the changelog has an upgrade step for it.

    python -m tests.releases.test_surface      records the surface of this checkout, which must be at that release

The record is never edited. It shows what exists, not how it behaves.
"""

import gzip
import json
import multiprocessing
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import pytest

import zmesh
from tests.releases import surface_names as names
from tests.releases.surface_live import live_change, observed_mesh

RECORD = Path(__file__).with_name("surface.json.gz")
CHANGELOG = Path(__file__).resolve().parents[2] / "docs/reference/changelog.md"
# {entry of the record that has gone or changed: words of its upgrade step in the changelog}
UPGRADE_STEPS = {
    "zmesh.tune.execution:": "Import names from the paths that the manual shows",
    **{
        f"zmesh.{library}:CheckpointConfig.warn_without_score": "`warn_without_score` is gone"
        for library in ("air", "train", "tune")
    },
}
OBSERVATIONS_MAX = 5  # on a busy machine, some counters and reports appear late


@pytest.fixture(scope="module")
def surface():
    """{part: {entry: what the release had}}, without the entries that have an upgrade step."""
    parts = json.loads(gzip.decompress(RECORD.read_bytes()))
    assert UPGRADE_STEPS.keys() <= {entry for entries in parts.values() for entry in entries}
    changelog = " ".join(CHANGELOG.read_text().split())
    explained = {entry for entry, words in UPGRADE_STEPS.items() if words and words in changelog}
    return {part: {key: entries[key] for key in entries.keys() - explained} for part, entries in parts.items()}


@pytest.fixture
def libraries():
    for package in ("gymnasium", "joblib", "optuna", "polars", "prometheus_client", "uvicorn"):
        pytest.importorskip(package)


def changes(entries, compare):
    return {key: change for key, old in entries.items() if (change := compare(key, old))}


@pytest.mark.usefixtures("libraries")
def test_names_and_signatures(surface):
    # In another process: this imports torch, Lightning and Transformers, which would slow down later tests.
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        assert pool.submit(changes, surface["names"], names.name_change).result() == {}


@pytest.mark.expects_warnings("serve.ignored_option")
def test_options(surface):
    assert changes(surface["options"], names.option_change) == {}


def test_commands_and_flags(surface):
    commands = names.record_commands()
    released = surface["commands"]
    assert changes(released, lambda entry, old: names.command_change(old, commands.get(entry))) == {}


@pytest.mark.usefixtures("libraries")
def test_exit_codes_json_keys_routes_and_metrics(surface):
    missing = surface["live"]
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
    RECORD.write_bytes(gzip.compress(content, mtime=0))
