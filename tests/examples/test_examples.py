"""The examples run as a reader would run them, from any directory, and find what one process finds.

They are slow by the clock alone: each is an interpreter, a node and workers of its own.
"""

import os
import pathlib
import re
import subprocess
import sys
import tempfile
from typing import Any

import pytest

EXAMPLES = pathlib.Path(__file__).resolve().parents[2] / "docs" / "examples"
TIMEOUT_S = 200.0

pytestmark = pytest.mark.slow


def run_example(cwd: pathlib.Path, name: str, *options: str, **environment: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, str(EXAMPLES / name), *options],
        cwd=cwd,
        env={**os.environ, **environment},
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )


def check_success(done: subprocess.CompletedProcess[str]) -> None:
    assert done.returncode == 0, f"{done.stdout}\n{done.stderr}"
    assert re.search(r"^one process \d+\.\d\d s, mesh \d+\.\d\d s: \d+\.\d\d times as fast$", done.stdout, re.MULTILINE)
    assert re.search(r"^same answer: ", done.stdout, re.MULTILINE)


def test_word_count_finds_the_identifiers_one_process_finds(tmp_path: pathlib.Path) -> None:
    done = run_example(tmp_path, "wordcount.py", "--files", "300")
    check_success(done)
    assert re.search(r"^300 files, ", done.stdout, re.MULTILINE)
    assert len(re.findall(r"^ *[\d,]+  \w+$", done.stdout, re.MULTILINE)) == 10
    assert re.search(r"^ *[\d,]+  self$", done.stdout, re.MULTILINE)


def test_monte_carlo_shows_a_bar_and_finds_the_same_hits(tmp_path: pathlib.Path) -> None:
    done = run_example(tmp_path, "montecarlo.py", "--tasks", "10", "--darts", "100000")
    check_success(done)
    assert re.search(r"^pi is about 3\.1\d+ after 1,000,000 darts", done.stdout, re.MULTILINE)
    assert "10/10" in done.stderr


def test_monte_carlo_prints_lines_where_tqdm_is_missing(tmp_path: pathlib.Path) -> None:
    (tmp_path / "tqdm.py").write_text("raise ImportError('not here')\n")
    done = run_example(tmp_path, "montecarlo.py", "--tasks", "20", "--darts", "10000", PYTHONPATH=str(tmp_path))
    check_success(done)
    assert len(re.findall(r"^\d+ of 20 tasks$", done.stdout, re.MULTILINE)) == 10
    assert done.stderr == ""


def test_fft_pipeline_shares_the_stack(tmp_path: pathlib.Path) -> None:
    done = run_example(tmp_path, "fft_pipeline.py", "--images", "4", "--side", "256")
    check_success(done)
    assert re.search(r"^in a task the stack is shared$", done.stdout, re.MULTILINE)


def test_the_bad_files_among_many_are_named(tmp_path: pathlib.Path) -> None:
    done = run_example(tmp_path, "bad_rows.py", "--files", "2000")
    assert done.returncode == 0, done.stderr
    assert re.match(r"2 of 2,000 calls of total failed at bad_rows.py:\d+\n  ValueError: .*'n/a'\n", done.stdout)
    assert len(re.findall(r"^  sales-\d+\.csv$", done.stdout, re.MULTILINE)) == 2


def test_idle_cores_are_explained(tmp_path: pathlib.Path) -> None:
    done = run_example(tmp_path, "idle_cores.py")
    assert done.returncode == 0, done.stderr
    assert re.search(r"^\d+ calls of fetch wait for .*slot 1", done.stdout, re.MULTILINE)
    assert re.search(r"^\d+\.\d core-seconds idle though work waits$", done.stdout, re.MULTILINE)


def test_no_task_is_lost_while_a_mesh_grows_and_shrinks(tmp_path: pathlib.Path) -> None:
    with tempfile.TemporaryDirectory(prefix="zt-") as runtime:  # so that no node of the user has these names
        done = run_example(tmp_path, "growing_mesh.py", XDG_RUNTIME_DIR=runtime)
    assert done.returncode == 0, done.stderr
    assert re.search(r"^200 tasks done by [23] nodes$", done.stdout, re.MULTILINE)
    assert done.stdout.endswith("the hosts of the pool have left\n")


def test_a_sweep_that_is_killed_three_times_goes_on(tmp_path: pathlib.Path) -> None:
    pytest.importorskip("joblib", reason="in the extra `memo`")
    with tempfile.TemporaryDirectory(prefix="zt-") as runtime:
        done = run_example(tmp_path, "spot_sweep.py", XDG_RUNTIME_DIR=runtime)
    assert done.returncode == 0, done.stderr
    assert "best of 80 trials: rate 0.016, width 48, loss 0.000\n" in done.stdout
    twice = re.search(r"^(\d+) trials were made twice$", done.stdout, re.MULTILINE)
    assert twice is not None
    assert int(twice[1]) <= 6, "one on each of two hosts, three times"


def test_a_search_finds_a_deep_valley(tmp_path: pathlib.Path) -> None:
    done = run_example(tmp_path, "tune_formula.py")
    assert done.returncode == 0, done.stderr
    assert re.search(r"^2,000 trials in \d", done.stdout, re.MULTILINE)
    assert re.search(r"^lowest: \d\.", done.stdout, re.MULTILINE)


@pytest.mark.expects_warnings("train.restart")
def test_ranks_go_on_after_one_was_killed(tmp_path: pathlib.Path) -> None:
    done = run_example(tmp_path, "train_restart.py")
    assert done.returncode == 0, done.stderr
    assert "rank 1 died: SIGKILL" in done.stdout
    assert "both resumed at step 60" in done.stdout


def test_two_ranks_learn_to_read_digits(tmp_path: pathlib.Path) -> None:
    pytest.importorskip("torch")
    pytest.importorskip("sklearn")
    done = run_example(tmp_path, "train_digits.py", "--epochs", "3")
    assert done.returncode == 0, done.stderr
    assert re.search(r"^epoch  3: loss 0\.\d+, 8\d\.\d% of the test pictures are right$", done.stdout, re.MULTILINE)


def test_trials_may_have_ranks(tmp_path: pathlib.Path) -> None:
    pytest.importorskip("torch")
    pytest.importorskip("sklearn")
    done = run_example(tmp_path, "tune_over_train.py", "--trials", "2", "--epochs", "2")
    assert done.returncode == 0, done.stderr
    assert len(re.findall(r"^lr 0\.\d+: \d\d?\.\d% right after  \d epochs$", done.stdout, re.MULTILINE)) == 2


def test_a_search_among_classifiers_ends_most_trials_early(tmp_path: pathlib.Path) -> None:
    pytest.importorskip("sklearn", reason="in the extra `libraries`")
    done = run_example(tmp_path, "tune_digits.py", "--trials", "20", "--plot", "search.png")
    assert done.returncode == 0, done.stderr
    (ends,) = re.findall(r"^20 trials: (.*)", done.stdout, re.MULTILINE)
    early = [int(trials) for trials, epoch in re.findall(r"(\d+) ended at epoch (\d+)", ends) if int(epoch) < 27]
    assert sum(early) > 10, "which of them depends on the order in which they report"
    assert re.search(r"^best: 9\d\.\d%", done.stdout, re.MULTILINE)
    assert (tmp_path / "search.png").read_bytes().startswith(b"\x89PNG")


def test_a_search_with_two_goals_shows_a_front(tmp_path: pathlib.Path) -> None:
    pytest.importorskip("optuna", reason="in the extra `libraries`")
    done = run_example(tmp_path, "tune_boosting.py", "--trials", "6")
    assert done.returncode == 0, done.stderr
    found = re.search(r"^(\d) of 6 models are not beaten", done.stdout, re.MULTILINE)
    assert found is not None
    assert len(re.findall(r"^ +[\d.]+ ms ", done.stdout, re.MULTILINE)) == int(found[1])


def test_a_strategy_is_worth_less_than_with_hindsight(tmp_path: pathlib.Path) -> None:
    done = run_example(tmp_path, "tune_strategy.py", "--trials", "300")
    assert done.returncode == 0, done.stderr
    (hindsight,) = re.findall(r"^with hindsight: ([\d.]+)", done.stdout, re.MULTILINE)
    (walked,) = re.findall(r"^walk-forward: ([\d.-]+)", done.stdout, re.MULTILINE)
    assert float(walked) < float(hindsight)


def test_commands_are_compared(tmp_path: pathlib.Path) -> None:
    done = run_example(tmp_path, "tune_shell.py", "--lines", "2000")
    assert done.returncode == 0, done.stderr
    assert re.search(r"^\d+ commands, 0 failed", done.stdout, re.MULTILINE)


def test_a_population_lowers_its_loss(tmp_path: pathlib.Path) -> None:
    pytest.importorskip("torch", reason="needs PyTorch")
    done = run_example(tmp_path, "tune_population.py", "--epochs", "6")
    assert done.returncode == 0, done.stderr
    (loss,) = re.findall(r"^best loss ([\d.]+)", done.stdout, re.MULTILINE)
    assert float(loss) < 0.5


def test_a_model_answers_over_http_in_batches(tmp_path: pathlib.Path) -> None:
    pytest.importorskip("uvicorn", reason="in the extra `serve`")
    done = run_example(tmp_path, "serve_digits.py")
    assert done.returncode == 0, done.stderr
    assert re.search(r"^450 images over HTTP, in batches of up to \d+: 9\d\.\d% right$", done.stdout, re.MULTILINE)


def test_a_client_does_not_notice_a_dead_process(tmp_path: pathlib.Path) -> None:
    pytest.importorskip("fastapi", reason="in the extra `libraries`")
    done = run_example(tmp_path, "serve_shop.py")
    assert done.returncode == 0, done.stderr
    assert "two cups of tea: 6, and 6 after the process was killed" in done.stdout


def test_a_client_stops_a_text_that_has_no_end(tmp_path: pathlib.Path) -> None:
    pytest.importorskip("uvicorn", reason="in the extra `libraries`")
    done = run_example(tmp_path, "serve_stream.py")
    assert done.returncode == 0, done.stderr
    assert len(done.stdout.splitlines()[0].split()) == 40
    assert done.stdout.endswith("the client has left, and the replica writes no more\n")


def test_sentences_of_like_meaning_are_found(tmp_path: pathlib.Path) -> None:
    for name in ("uvicorn", "huggingface_hub", "safetensors", "tokenizers"):
        pytest.importorskip(name)
    done = run_example(tmp_path, "serve_words.py")
    if "LocalEntryNotFoundError" in done.stderr:
        pytest.skip("the model cannot be downloaded here")
    assert done.returncode == 0, done.stderr
    assert "A kitten is napping on the couch.\n  0.74  The cat sleeps on the sofa.\n" in done.stdout


def test_a_dataset_of_lines_becomes_the_counts_of_their_words(tmp_path: pathlib.Path) -> None:
    pytest.importorskip("polars", reason="in the extra `data`")
    done = run_example(tmp_path, "data_words.py", "--files", "100")
    assert done.returncode == 0, done.stderr
    assert len(re.findall(r"^ *[\d,]+  [a-z]+$", done.stdout, re.MULTILINE)) == 10
    assert re.search(r"^ *[\d,]+  self$", done.stdout, re.MULTILINE)
    assert re.search(r"^[\d,]+ words, [\d,]+ different, in 100 files$", done.stdout, re.MULTILINE)


def test_the_manifests_for_kubernetes_have_its_schema() -> None:
    checker = pytest.importorskip("kubernetes_validate")
    import yaml

    manifests = list(yaml.safe_load_all((EXAMPLES / "kubernetes.yaml").read_text()))
    assert [one["kind"] for one in manifests] == ["Service", "StatefulSet", "Deployment"]
    for one in manifests:
        checker.validate(one, checker.latest_version(), strict=True)


@pytest.mark.parametrize(
    ("command", "wanted", "needs"),
    [
        (("data_inference.py",), r"^1,197 pictures, 9\d\.\d% of a digit are right on average$", "sklearn"),
        (("data_images.py", "--count", "30"), r"^30 pictures of 32 x 32, 1 file left out$", "PIL"),
        (
            ("data_sales.py", "--rows", "100000"),
            r"^[\d,]+ of 100,000 sales in 21 groups: polars finds the same$",
            "polars",
        ),
        (("data_training.py", "--epochs", "4"), r"^450 pictures were held back: [89]\d\.\d% are right$", "torch"),
        (("data_kmers.py", "--letters", "500000"), r"^GATTACAGAT +1\d\d\n", "polars"),
    ],
)
@pytest.mark.expects_warnings("data.skipped_rows")
def test_examples_of_datasets(tmp_path: pathlib.Path, command: tuple[str, ...], wanted: str, needs: str) -> None:
    pytest.importorskip(needs, reason="in the extra `libraries`")
    pytest.importorskip("polars", reason="in the extra `data`")
    done = run_example(tmp_path, *command)
    assert done.returncode == 0, done.stderr
    assert re.search(wanted, done.stdout, re.MULTILINE), done.stdout


@pytest.mark.parametrize(
    ("command", "wanted", "left"),
    [
        (("rl_own_env.py", "--seed", "0", "--steps", "20000"), r"(8|9)\d% of what is possible$", {"orders.png"}),
        (("rl_pendulum.py", "--steps", "1000"), r"^without noise: -\d+$", {"pendulum.png", "pendulum.gif"}),
        (
            ("rl_lunar_lander.py", "--seeds", "2", "--steps", "4000"),
            r"^seed \d is the best; landing.gif shows a return of ",
            {"lander.png", "landing.gif"},
        ),
    ],
)
def test_examples_of_learning_leave_pictures(tmp_path: pathlib.Path, command: Any, wanted: str, left: Any) -> None:
    for package in (
        "gymnasium",
        "pygame",
        "PIL",
        "matplotlib",
        *(["Box2D", "pandas"] if "lunar" in command[0] else []),
    ):
        pytest.importorskip(package, reason="in the extra `libraries`")
    done = run_example(tmp_path, *command)
    assert done.returncode == 0, done.stderr
    assert re.search(wanted, done.stdout, re.MULTILINE), done.stdout
    assert left == {path.name for path in tmp_path.iterdir()}


@pytest.mark.parametrize("seed", range(3))
def test_self_play_beats_a_random_player_without_illegal_moves(tmp_path, seed):
    pytest.importorskip("pettingzoo", reason="in the extra `libraries`")
    done = run_example(tmp_path, "rl_self_play.py", "--seed", str(seed))
    assert done.returncode == 0, done.stderr
    assert "illegal moves: 0\n" in done.stdout
    assert float(re.search(r"won ([\d.]+)%", done.stdout)[1]) >= 85


def test_the_pole_leaves_a_curve_a_film_and_a_checkpoint(tmp_path: pathlib.Path) -> None:
    for package in ("gymnasium", "pygame", "PIL", "matplotlib"):
        pytest.importorskip(package, reason="in the extra `libraries`")
    done = run_example(tmp_path, "rl_cartpole.py", "--seed", "0", "--steps", "3000")
    assert done.returncode == 0, done.stderr
    assert {"curve.png", "episode.gif", "cartpole"} == {path.name for path in tmp_path.iterdir()}


def test_a_served_policy_balances_poles_over_http(tmp_path: pathlib.Path) -> None:
    for package in ("gymnasium", "uvicorn", "pygame", "PIL"):
        pytest.importorskip(package, reason="in the extra `libraries`")
    done = run_example(tmp_path, "serve_policy.py", "--film", "poles.gif")
    assert done.returncode == 0, done.stderr
    found = re.fullmatch(r"4 clients balanced their poles for (\d+), (\d+), (\d+), (\d+) steps\n", done.stdout)
    assert found is not None, done.stdout
    assert sum(map(int, found.groups())) > 1600
    assert (tmp_path / "poles.gif").read_bytes().startswith(b"GIF89a")


def test_a_search_draws_a_curve_for_each_learning_rate(tmp_path: pathlib.Path) -> None:
    for package in ("gymnasium", "matplotlib"):
        pytest.importorskip(package, reason="in the extra `libraries`")
    done = run_example(tmp_path, "tune_lr.py", "--steps", "4000")
    assert done.returncode == 0, done.stderr
    assert len(re.findall(r"^lr [\d.e-]+ +reaches a return of \d+$", done.stdout, re.MULTILINE)) == 5
    assert (tmp_path / "rates.png").exists()


def test_stable_baselines3_trains_with_simulators_on_two_nodes(tmp_path: pathlib.Path) -> None:
    pytest.importorskip("stable_baselines3", reason=".ci/run installs it")
    done = run_example(tmp_path, "rl_sb3.py", "--steps", "2048", "--seconds", "0.001", "--plot", "sb3.png")
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "sb3.png").exists()
    assert "8 and 8 environments on 2 nodes\n" in done.stdout
