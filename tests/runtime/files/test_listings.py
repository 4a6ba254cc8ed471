"""Listings match what `glob` matches, and take a bounded time."""

import glob
import random

import pytest

from zmesh._runtime.files.watching import listings

NAMES = ["a", "b.csv", ".c", "d.csv", ".e.csv"]
PARTS = ["*", "**", "*.csv", "a", ".*", "[ab]*", "?"]


@pytest.mark.parametrize("seed", range(10))
def test_matches_equal_those_of_glob(seed, tmp_path):
    rng = random.Random(seed)
    for _ in range(12):
        tmp_path.joinpath(*rng.choices(NAMES, k=rng.randint(1, 3))).mkdir(parents=True, exist_ok=True)
    for _ in range(40):
        pattern, has_hidden = "/".join(rng.choices(PARTS, k=rng.randint(1, 3))), rng.random() < 0.5
        if pattern.endswith("**"):  # glob also returns the directory above such a part
            pattern += "/*"
        expected = glob.glob(pattern, root_dir=tmp_path, recursive=True, include_hidden=has_hidden)
        assert listings.take(str(tmp_path), pattern, has_hidden=has_hidden).names == sorted(set(expected)), pattern
        shown = [
            path for path in tmp_path.rglob("*") if listings.would_show(str(tmp_path), pattern, has_hidden, str(path))
        ]
        assert {str(path.relative_to(tmp_path)) for path in shown} == set(expected), pattern


def test_links_that_form_cycles_are_not_followed(tmp_path):
    for name, other in "ab", "ba":
        (tmp_path / name).mkdir()
        (tmp_path / name / "link").symlink_to(f"../{other}")
        (tmp_path / name / "up").symlink_to("..")
    (tmp_path / "a" / "rows.csv").touch()
    assert listings.take(str(tmp_path), "**/*.csv", has_hidden=True).names == ["a/rows.csv"]


def test_a_large_tree_is_not_compared(tmp_path, monkeypatch):
    monkeypatch.setattr(listings, "VISITED_MAX", 5)
    for number in range(6):
        (tmp_path / str(number)).touch()
    assert listings.take(str(tmp_path), "**/*.csv", has_hidden=True) is None
