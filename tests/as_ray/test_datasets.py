"""Ray Data's experimental methods and expressions. They change classes, so they run in a program of their own."""

import sys
from pathlib import Path

import pytest

from tests.as_ray.programs import ZMESH, run

pytest.importorskip("polars")
pytest.importorskip("pandas")


@pytest.mark.slow
def test_the_experimental_names_give_the_right_rows(tmp_path):
    run(*ZMESH, "as-ray", sys.executable, Path(__file__).with_name("datasets_program.py"), cwd=tmp_path)
