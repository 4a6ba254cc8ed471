"""Generated programs give the results of the original of each interface, on one host and from a remote client."""

import json
import subprocess
import sys

import pytest

from tests.hosts.namespaces import why_not
from tests.laptop import PLACES, Project
from tests.mesh.interfaces.generated_programs import INTERFACES, SHELL, generate

SPAWNED = [name for name in INTERFACES if not name.startswith("fork")]
# Where zmesh is better than the original, because workers observe what the program itself does.
BETTER = {
    "log": SPAWNED,  # records reach the program's handlers
    "hash": SPAWNED,  # workers have one hash seed
}


def write(folder, seed):
    for name, text in generate(seed).items():
        (folder / name).write_text(text)


def differences(actual, expected):
    """Return (interface, what differs, its value with zmesh, its value with the original) for each difference."""
    found = []
    for ours, theirs in zip(actual.splitlines(), expected.splitlines(), strict=True):
        (interface, seen, _), (_, original, own) = json.loads(ours), json.loads(theirs)
        for key in seen:
            right = own[key] if interface in BETTER.get(key, ()) else original[key]
            if seen[key] != right:
                found.append((interface, key, seen[key], right))
    return found


def files_in(folder):
    return sorted(path.name for path in folder.iterdir() if path.name.startswith(("call-", "thread-")))


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 5))])
def test_a_generated_program_has_the_results_of_the_originals(tmp_path, monkeypatch, seed, place):
    pytest.importorskip("joblib")
    if place == "laptop" and why_not():
        pytest.skip(why_not())
    for name, value in SHELL.items():
        monkeypatch.setenv(name, value)
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    (original := tmp_path / "original").mkdir()
    write(original, seed)
    command = [sys.executable, "main.py", "original", "one host"]
    expected = subprocess.run(command, cwd=original, stdout=subprocess.PIPE, text=True, timeout=200, check=True).stdout
    project = Project(tmp_path, place)
    write(project.path, seed)
    done = project.run((project.path / "main.py").read_text(), "zmesh", place)
    assert differences(done.stdout, expected) == []
    assert files_in(project.path) == files_in(original)
    assert not done.stderr
