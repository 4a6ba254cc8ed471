"""Each guide, example and case study gives the same results on separate hosts as on one, except as listed here."""

import dataclasses
import re
import shlex
import shutil
import sys

import pytest

from tests.cli import test_shell_guide as shell_guide
from tests.separate.comparison import Outcome, differences, run
from tests.separate.startup.sitecustomize import LAYOUT
from tests.test_docs import EXAMPLE, GUIDES, ROOT, guide

# {example: arguments that shorten it}
ARGUMENTS = {
    "case_classifier": "--rows 500 --seconds 4",
    "case_portfolio": "--points 6 --scenarios 400000",
    "data_images": "--count 30",
    "data_kmers": "--letters 500000",
    "data_sales": "--rows 100000",
    "data_training": "--epochs 4",
    "data_words": "--files 100",
    "fft_pipeline": "--images 4 --side 256",
    "montecarlo": "--tasks 10 --darts 100000",
    "rl_cartpole": "--seed 0 --steps 3000",
    "rl_lunar_lander": "--seeds 2 --steps 4000",
    "rl_own_env": "--seed 0 --steps 20000",
    "rl_pendulum": "--seed 0 --steps 1000",
    "rl_pong": "--steps 2000",
    "rl_self_play": "--seed 0 --iterations 3",
    "train_digits": "--epochs 3",
    "tune_boosting": "--trials 6",
    "tune_digits": "--trials 20 --plot search.png",
    "tune_lr": "--steps 4000",
    "tune_over_train": "--trials 2 --epochs 2",
    "tune_population": "--epochs 6",
    "tune_shell": "--lines 2000",
    "tune_strategy": "--trials 300",
    "wordcount": "--files 300",
}
# How the names of programs begin whose results depend on timing or chance, even on one host.
IRREPRODUCIBLE = (
    "tune_",
    "rl_",
    "serve_",
    "data_training",
    "docs/libraries/rl.md",
    "zmesh map -k --joblog",
    "zmesh map --joblog",
)
# {example: (the part of its output in which timing decides more than numbers, what replaces it)}
TIMED_OUTPUT = {
    # Why the calls wait at that moment, and whether others still do.
    "idle_cores": (r"^\d+ calls of fetch (wait for [^:]*): .*|^\d+ calls of refine .*\n", r"\1"),
    # Which commands were the fastest.
    "tune_shell": (r"(^ *[\d.]+ s +[\d.]+% +(gzip|bzip2|xz|zstd) -\d+\n)+", "the best commands\n"),
}
# {how the name of a program begins: the differences that it must have}
DIFFERENCES = {
    "docs/guides/integrations.md": ["study.log differs"],  # Optuna's journal records the times of its trials
    "case_portfolio": ["portfolio-cache/.zmesh-memo differs"],  # a cache folder has a random ID
}
PIPELINES = [
    re.findall(r"^\$ (.*)", block, re.MULTILINE)
    for block in re.findall(r"```console\n(.*?)```", shell_guide.GUIDE, re.DOTALL)
]


@pytest.fixture
def project(tmp_path):
    (tmp_path / "project").mkdir()
    return tmp_path / "project"


def compare(name, command, project):
    one = run(command, project, separate=False)
    assert one.status == 0 or command[0] == "bash", one.stderr
    separate = run(command, project, separate=True)
    print(separate.stderr, file=sys.stderr)
    if name in TIMED_OUTPUT:
        for outcome in one, separate:
            outcome.stdout = re.sub(*TIMED_OUTPUT[name], outcome.stdout, flags=re.MULTILINE)
    if name == "README.md":  # it prints results in the order of their completion
        for outcome in one, separate:
            outcome.stdout = "\n".join(sorted(outcome.stdout.splitlines()))
    problems = differences(one, separate, is_reproducible=not name.startswith(IRREPRODUCIBLE))
    expected = next((lines for start, lines in DIFFERENCES.items() if name.startswith(start)), [])
    if problems != expected:
        pytest.fail("\n".join(problems) or "the listed differences are gone", pytrace=False)


@pytest.mark.slow
@pytest.mark.parametrize("name", [guide(name) for name in GUIDES])
def test_guide(name, project):
    (project / "guide.py").write_text("".join(code for code, _ in EXAMPLE.findall((ROOT / name).read_text())))
    compare(name, [sys.executable, "guide.py"], project)


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(path.stem for path in ROOT.glob("docs/examples/*.py")))
def test_example(name, project):
    for module in (name, *(["train_digits"] if name == "tune_over_train" else [])):
        shutil.copy(ROOT / f"docs/examples/{module}.py", project)
    compare(name, [sys.executable, f"{name}.py", *shlex.split(ARGUMENTS.get(name, ""))], project)


@pytest.mark.slow
@pytest.mark.parametrize("lines", PIPELINES, ids=lambda lines: lines[0][:40])
def test_pipeline(lines, project, request):
    shell_guide.write_files(project)
    start = [
        "trap 'zmesh down --now --node default > /dev/null' EXIT",
        r"address=$(zmesh up | sed -n 's/.* address \(.*\)\.$/\1/p')",
    ]
    if request.config.option.separate_hosts == "client":
        start.append(f'[ -z "${LAYOUT}" ] || export ZMESH_NODE=$address')
    compare(lines[0], ["bash", "-c", "\n".join([*start, *lines])], project)


SAME = Outcome(0, "(f pid=12) hi\n3 rows in 0.25 s\n", "", {"out.txt": "1"}, "0.5")


@pytest.mark.parametrize(
    ("changes", "is_accepted"),
    [
        ({"stdout": "3 rows in 11.5 s\n(f pid=345) hi\n"}, True),
        ({"stdout": "(f pid=12) hi\n0 rows in 0.25 s\n"}, False),
        ({"stdout": "3 rows in 0.25 s\n"}, False),
        ({"files": {}}, False),
        ({"files": {"out.txt": "2"}}, False),
        ({"files": {}, "stderr": "zmesh: out.txt stays in host-1:/work"}, False),
        ({"generators": "0.7"}, False),
        ({"status": 1, "stderr": "FileNotFoundError: 'in.txt'"}, False),
        ({"status": 1, "stderr": "ConfigError: memo= requires a folder that all hosts share"}, False),
    ],
)
def test_no_message_excuses_a_difference(changes, is_accepted):
    assert (not differences(SAME, dataclasses.replace(SAME, **changes))) == is_accepted
