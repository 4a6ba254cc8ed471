"""In a notebook, the status line is updated in place, and a plot is displayed as an image."""

import pytest

nbclient = pytest.importorskip("nbclient", reason="in the extra `libraries`")
nbformat = pytest.importorskip("nbformat")

pytestmark = pytest.mark.slow

SEARCH = """
import zmesh
from zmesh import tune
from zmesh.tune import progress

progress.LIVE_S = 0.0
zmesh.init("local", num_cpus=1)
results = tune.minimize(lambda config: config["x"], {"x": tune.uniform(0, 1)}, num_samples=20)
"""


def test_a_notebook_shows_a_single_status_line_and_the_plot() -> None:
    pytest.importorskip("matplotlib", reason="in the extra `tune`")
    cells = [nbformat.v4.new_code_cell(source) for source in (SEARCH, "results.plot()")]
    nbclient.NotebookClient(nbformat.v4.new_notebook(cells=cells), timeout=60, kernel_name="python3").execute()
    (line,) = cells[0].outputs
    assert line.data["text/plain"].startswith("20 of 20 trials, 0 running, ")
    assert "; best 0." in line.data["text/plain"]
    assert "image/png" in cells[1].outputs[0].data
