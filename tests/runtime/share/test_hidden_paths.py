"""Which hidden paths of the home directory count as the program's."""

import os
import pickle

import pytest

from zmesh._base import hidden_paths


@pytest.fixture(autouse=True)
def _nothing_named(monkeypatch):
    monkeypatch.setattr(hidden_paths, "named", [])
    monkeypatch.setattr(hidden_paths, "_seen", set())


def test_only_the_beginning_of_a_value_is_searched():
    early, late = (f"{hidden_paths._HOME}/.{name}" for name in ("early", "late"))
    hidden_paths.note(pickle.dumps([f"{early}/a", "x" * hidden_paths.VALUE_BYTES_MAX, f"{late}/a"]))
    assert hidden_paths.named == [early]


def test_the_first_entries_are_kept():
    paths = [f"{hidden_paths._HOME}/.app{number}" for number in range(hidden_paths.ENTRIES_MAX + 1)]
    for path in paths:
        hidden_paths.note(pickle.dumps(os.path.join(path, "a")))
    assert hidden_paths.named == paths[:-1]
