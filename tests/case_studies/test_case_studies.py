"""The case studies run as their pages say. Each program checks its own result, and fails if it is wrong."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.case_studies.settings import DOCS, TIMEOUT_S
from zmesh.cluster_utils import Cluster

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def as_a_user(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ZMESH_RESULTS_DIR", str(tmp_path))
    monkeypatch.setenv("PYTHONUNBUFFERED", "1")
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")


@pytest.fixture
def two_nodes(monkeypatch):
    cluster = Cluster()
    try:
        for _ in range(2):
            cluster.add_node(num_cpus=1)
        monkeypatch.setenv("ZMESH_NODE", cluster.address)
        yield
    finally:
        cluster.shutdown()


def command(name, *options):
    return [sys.executable, DOCS / f"examples/case_{name}.py", *options]


def run(name, *options):
    output = subprocess.check_output(command(name, *options), text=True, timeout=TIMEOUT_S)
    assert Path(f"{name}.png").stat().st_size
    return output


def test_a_killed_portfolio_run_resumes_and_matches_the_closed_form(two_nodes):
    options = ("--points", "6", "--scenarios", "400000")
    with subprocess.Popen(command("portfolio", *options), stdout=subprocess.PIPE, text=True) as first:
        for _ in range(5):  # each of the two workers has then stored all but its latest result
            assert "computed" in first.stdout.readline()
        first.kill()
    output = run("portfolio", *options)
    assert 1 <= output.count("computed") <= 12 - 3
    assert "standard errors of the closed form" in output
    assert "computed" not in run("portfolio", *options)


def test_the_program_and_the_pipeline_call_the_same_variants(two_nodes):
    assert "all counts equal those of a serial run" in run("variants")
    ours = {tuple(line.split("\t")[:3]) for line in Path("variants.tsv").read_text().splitlines()[1:]}

    (script,) = re.findall(r"^```sh\n(.*?)^```", (DOCS / "examples/index.md").read_text(), re.MULTILINE | re.DOTALL)
    subprocess.run(["bash", "-e", "-o", "pipefail", "-c", script], check=True, timeout=TIMEOUT_S)
    records = [line.split("\t") for line in Path("variants.vcf").read_text().splitlines() if not line.startswith("#")]
    theirs = {(position, reference, variant) for _, position, _, reference, variant, *_ in records}
    assert len(ours) > 30
    assert ours <= theirs
    assert len(ours) >= 0.9 * len(theirs)


def test_the_classifier_serves_right_scores_while_a_replica_is_killed(two_nodes):
    assert "requests succeeded while a replica was killed" in run("classifier", "--rows", "500", "--seconds", "4")
