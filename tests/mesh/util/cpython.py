"""CPython's own `test` package, which `.ci/run --all install` unpacks. Most installations have only a part of it."""

import sys
from pathlib import Path
from typing import Any

import pytest

FOLDER = str(Path(sys.prefix, "cpython"))


def load(name: str) -> Any:
    """Import a module of the package, or skip the tests that need it."""
    if FOLDER not in sys.path:
        sys.path.insert(0, FOLDER)  # workers inherit it
    return pytest.importorskip(f"test.{name}", reason="run `.ci/run --all install`")
