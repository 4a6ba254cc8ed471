"""OptunaSearch, and reading an experiment's database as an Optuna study."""

import json
import pathlib
from collections.abc import Iterator
from typing import Any

import pytest

import zmesh
import zmesh.testing
from zmesh import tune
from zmesh.exceptions import ConfigError
from zmesh.tune import RunConfig, TuneConfig, Tuner
from zmesh.tune.search import optuna as module
from zmesh.tune.search.optuna import OptunaSearch

pytestmark = pytest.mark.slow  # CI installs Optuna only for slow tests
optuna = pytest.importorskip("optuna", reason="in the extra `tune`")


@pytest.fixture(autouse=True)
def mesh(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("ZMESH_RESULTS_DIR", str(tmp_path))
    with zmesh.testing.mesh():
        yield


def height(config: dict[str, Any]) -> dict[str, float]:
    return {"height": (config["place"]["x"] - 3) ** 2 + config["kind"]["cost"] + config["constant"]}


SPACE = {
    "place": {"x": tune.uniform(-100, 100)},
    "kind": tune.choice([{"cost": 0}, {"cost": 5}]),
    "double": tune.sample_from(lambda config: 2 * config["place"]["x"]),
    "steps": [tune.qloguniform(1, 8, 0.5), tune.lograndint(1, 9), tune.qrandint(0, 8, 4)],
    "constant": 1,
}


def make_tuner(samples: int, **settings: Any) -> Tuner:
    """Return a Tuner that runs one trial at a time, so that its suggestions do not depend on timing."""
    search = OptunaSearch(seed=1, **settings)
    config = TuneConfig(metric="height", mode="min", num_samples=samples, search_alg=search, max_concurrent_trials=1)
    return Tuner(height, param_space=SPACE, tune_config=config, run_config=RunConfig(name="search"))


def test_later_suggestions_are_closer_to_the_optimum() -> None:
    results = make_tuner(60).fit()
    assert len(results) == 60
    assert results.num_errors == 0
    distances = [abs(result.config["place"]["x"] - 3) for result in results]
    assert sum(distances[40:]) < sum(distances[:20]) / 2
    for result in results:
        config = result.config
        assert config["double"] == 2 * config["place"]["x"]
        assert config["steps"][0] % 0.5 == 0
        assert config["steps"][1] in range(1, 9)
        assert config["steps"][2] in (0, 4, 8)


def test_points_to_evaluate_come_first_and_restore_replays_finished_trials() -> None:
    first = make_tuner(5, points_to_evaluate=[{"place/x": 4.0}]).fit()
    assert first[0].config["place"]["x"] == 4
    restored = Tuner.restore(first.experiment_path, height)
    assert len(restored.fit()) == 5
    searcher = restored._rules.searcher
    assert isinstance(searcher, OptunaSearch)
    assert searcher.study.best_value == first.best.metrics["height"]


def test_points_to_evaluate_may_be_nested_and_contain_list_choices() -> None:
    space = {"net": {"lr": tune.uniform(0, 1), "layers": tune.choice([[8], [8, 8]])}}
    points: list[dict[str, Any]] = [{"net": {"lr": 0.5, "layers": [8, 8]}}, {"net/lr": 0.25}]
    searcher = OptunaSearch(metric="loss", mode="min", points_to_evaluate=points)
    searcher.set_search_properties(None, None, space)
    assert searcher.suggest("first") == points[0]
    assert searcher.suggest("second")["net"]["lr"] == 0.25


def test_domains_nested_in_a_choice_are_sampled_and_recorded() -> None:
    models = [{"kind": "tree", "depth": tune.randint(1, 9)}, {"kind": "line", "slope": tune.uniform(0, 1)}, "none"]
    space = {"model": tune.choice([*models, {"kind": "tree", "depth": tune.randint(20, 30)}])}
    points: list[dict[str, Any]] = [{"model": {"kind": "line", "slope": 0.5}}, {"model": "none"}]
    searcher = OptunaSearch(metric="loss", mode="min", points_to_evaluate=points)
    searcher.set_search_properties(None, None, space)
    assert [searcher.suggest("first"), searcher.suggest("second")] == points
    searcher.on_trial_restored("before", {"model": {"kind": "tree", "depth": 25}}, {"loss": 7.0}, False)
    assert searcher.study.best_params == {"model": 3, "model/3/depth": 25}
    results = tune.minimize(lambda config: 1, {"model": space["model"]}, num_samples=20)
    for trial, result in zip(results.to_optuna().trials, results, strict=True):
        model = result.config["model"]
        expected = {"model": model} if model == "none" else {f"model/{key}": value for key, value in model.items()}
        assert trial.params == expected
    with pytest.raises(ConfigError, match="not one of its choices"):
        OptunaSearch(points_to_evaluate=[{"model": "all"}]).set_search_properties("loss", "min", space)


def test_a_resumed_searcher_proposes_new_configs_and_records_earlier_trials() -> None:
    def make_searcher(done: int) -> OptunaSearch:
        searcher = OptunaSearch(seed=1, points_to_evaluate=[{"x": 0.5}])
        searcher.set_search_properties("loss", "min", {"x": tune.uniform(0, 1)})
        if done:
            searcher.resume(None, done)
        return searcher

    first, resumed = (
        [searcher.suggest(str(number))["x"] for number in range(3)] for searcher in map(make_searcher, (0, 2))
    )
    assert first[0] == 0.5
    assert not set(first) & set(resumed)
    limited = tune.search.ConcurrencyLimiter(make_searcher(2), 1)
    limited.on_trial_complete("before", {"config": {"x": 0.25}, "loss": 7.0})
    assert limited.searcher.study.best_params == {"x": 0.25}  # type: ignore[attr-defined]


def test_the_sampler_sees_only_the_best_and_latest_of_many_trials(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "BEST_MAX", 2)
    monkeypatch.setattr(module, "LAST_MAX", 10)
    seen: list[list[int]] = []

    def space(trial: Any) -> None:
        seen.append([visible.number for visible in trial.study.get_trials(deepcopy=False)])
        trial.suggest_float("x", 0, 1)

    points = [{"x": number / 20} for number in range(15)]
    searcher = OptunaSearch(space, metric="loss", mode="max", points_to_evaluate=points)
    searcher.set_search_properties(None, None, {})
    for number in range(40):
        config = searcher.suggest(str(number))
        assert number >= 15 or config == points[number], "enqueued points must stay visible to the sampler"
        searcher.on_trial_complete(str(number), {"loss": -abs(number - 7.2)})
    assert seen[39] == [7, 8, *range(30, 40)]
    assert len(searcher.study.trials) == len(searcher.study.get_trials(deepcopy=False)) == 40


def test_the_space_may_be_a_define_by_run_function() -> None:
    def space(trial: Any) -> dict[str, Any]:
        x = trial.suggest_float("x", 0, 1)
        if x > 0.5:
            trial.suggest_int("n", 1, 2)
        return {"fixed": 7}

    def train(config: dict[str, Any]) -> dict[str, float]:
        assert ("n" in config) == (config["x"] > 0.5)
        return {"loss": config["x"] + config["fixed"]}

    search = OptunaSearch(space, metric="loss", mode="min", seed=1)
    results = Tuner(train, tune_config=TuneConfig(search_alg=search, num_samples=8)).fit()
    assert results.num_errors == 0
    assert search.study.best_value == results.best.metrics["loss"]


def test_unsupported_domains_are_rejected_before_the_first_trial() -> None:
    def make(space: dict[str, Any], **settings: Any) -> None:
        Tuner(height, param_space=space, tune_config=TuneConfig(search_alg=OptunaSearch(), **settings))

    with pytest.raises(ConfigError, match="needs a metric"):
        make({})
    with pytest.raises(ConfigError, match="grid_search"):
        make({"x": tune.grid_search([1])}, metric="a", mode="min")
    with pytest.raises(ConfigError, match="'x' from a Normal"):
        make({"x": tune.randn()}, metric="a", mode="min")


@pytest.mark.expects_warnings("tune.failed_trials", "tune.non_finite_metric")
def test_optuna_loads_study_db_as_a_study() -> None:
    def train(config: dict[str, Any]) -> None:
        if config["kind"]["cost"] == 5:
            raise ValueError
        for step in range(1, 9):
            tune.report({"height": config["x"] + 1 / step if step != 3 else float("nan")})

    space = {
        "x": tune.uniform(0, 1),
        "kind": tune.choice([{"cost": 0}, {"cost": 5}]),
        "flag": tune.grid_search([True, None, "a"]),
        "deep": [{"n": tune.randint(0, 9)}],
    }
    results = tune.minimize(train, space, num_samples=10, metric="height")
    study = optuna.load_study(study_name=None, storage=f"sqlite:///{results.experiment_path}/study.db")
    assert len(study.trials) == 30
    for trial, result in zip(study.trials, results, strict=True):
        config = result.config
        assert trial.params["x"] == config["x"]
        assert trial.params["flag"] == config["flag"]
        assert trial.params["kind"] == json.dumps(config["kind"])
        assert trial.params["deep/0/n"] == config["deep"][0]["n"]
        assert trial.state.name in (("FAIL",) if result.error else ("COMPLETE", "PRUNED"))
        assert list(trial.intermediate_values) == [report["training_iteration"] for report in result.reports]
        assert result.error or (trial.state.name == "COMPLETE") == (len(result.reports) == 8)
    copy = results.to_optuna()
    assert copy.best_value == results.best.metrics["height"]
    assert copy.ask({"x": optuna.distributions.FloatDistribution(0, 1)}).number == 30, "the study accepts new trials"


def test_optuna_and_the_results_agree_on_the_pareto_front() -> None:
    def train(config: dict[str, Any]) -> dict[str, float]:
        return {"cost": config["x"], "error": (config["x"] - 2) ** 2}

    search = OptunaSearch(metric=["cost", "error"], mode="min", seed=1)
    space = {"x": tune.uniform(-10, 10)}
    results = Tuner(train, param_space=space, tune_config=TuneConfig(search_alg=search, num_samples=12)).fit()
    front = {result.config["x"] for result in results.pareto()}
    assert front == {trial.params["x"] for trial in search.study.best_trials}
    assert front == {trial.params["x"] for trial in results.to_optuna().best_trials}


def test_an_exhausted_grid_sampler_ends_the_search() -> None:
    searcher = OptunaSearch(sampler=optuna.samplers.GridSampler({"x": [1, 2, 3]}))
    space = {"x": tune.choice([1, 2, 3])}
    results = tune.minimize(lambda config: config["x"], space, search_alg=searcher, max_concurrent_trials=1)
    assert sorted(result.config["x"] for result in results) == [1, 2, 3]
    assert [trial.state.name for trial in searcher.study.trials] == ["COMPLETE"] * 3


def test_quantized_domains_and_domains_in_lists_are_supported() -> None:
    searcher = OptunaSearch(points_to_evaluate=[{"list": [0.5]}])
    space = {"x": tune.qrandint(1, 10, 3), "list": [tune.uniform(0, 1)]}
    results = tune.minimize(lambda config: config["x"], space, search_alg=searcher, num_samples=8)
    assert {result.config["x"] for result in results} <= {3, 6, 9}
    assert results[0].config["list"] == [0.5]


@pytest.mark.parametrize("value", [10**400, "text"], ids=["huge", "text"])
@pytest.mark.expects_warnings("tune.failed_trials")
def test_a_metric_that_is_not_a_valid_float_fails_only_its_trial(value: Any) -> None:
    space = {"x": tune.uniform(0, 1)}
    results = tune.minimize(lambda config: {"y": value}, space, metric="y", num_samples=2, search_alg=OptunaSearch())
    assert results.num_errors == 2


def test_to_optuna_tolerates_an_integer_too_large_for_a_float() -> None:
    results = tune.minimize(lambda config: {"y": 1, "count": 10**400}, {}, metric="y")
    assert results.to_optuna().trials[0].user_attrs == {"y": 1, "count": None}


def test_a_user_supplied_storage_receives_intermediate_values() -> None:
    def train(config: dict[str, Any]) -> None:
        for loss in (3, 2, 1):
            tune.report({"loss": loss})

    searcher = OptunaSearch(storage=optuna.storages.InMemoryStorage())
    tune.run(train, config={"x": tune.uniform(0, 1)}, metric="loss", mode="min", search_alg=searcher)
    assert searcher.study.trials[0].intermediate_values == {1: 3, 2: 2, 3: 1}


@pytest.mark.parametrize(
    ("directions", "mode"),
    [
        (["minimize"], "max"),
        (["maximize"], "min"),
        (["minimize", "minimize"], "min"),
        (["minimize"] * 2, ["min", "max"]),
    ],
)
def test_an_existing_study_with_different_directions_is_rejected(directions, mode):
    storage = optuna.storages.InMemoryStorage()
    study = optuna.create_study(storage=storage, study_name="s", directions=directions)
    searcher = OptunaSearch(storage=storage, study_name="s", metric="a" if len(mode) == 3 else ["a", "b"], mode=mode)
    with pytest.raises(ConfigError, match="was created to"):
        Tuner(
            lambda config: 1, param_space={"x": tune.uniform(0, 1)}, tune_config=TuneConfig(search_alg=searcher)
        ).fit()
    assert not study.trials


def conditional(trial):
    if trial.suggest_categorical("kind", ["deep", None]) == "deep":
        trial.suggest_int("net/layers", 1, 4)
    trial.suggest_float("x", 1e-3, 1, log=True)


DISTRIBUTIONS = {
    "x": optuna.distributions.FloatDistribution(1e-3, 1, log=True),
    "bias": optuna.distributions.CategoricalDistribution([True, False]),
}


@pytest.mark.parametrize("is_limited", [False, True])
@pytest.mark.parametrize("space", [conditional, DISTRIBUTIONS])
def test_the_exported_study_has_the_parameters_of_the_searchers_own_space(space, is_limited):
    searcher = OptunaSearch(space, seed=0)
    search_alg = tune.search.ConcurrencyLimiter(searcher, 1) if is_limited else searcher
    settings = TuneConfig(num_samples=6, metric="m", mode="max", search_alg=search_alg)
    results = Tuner(lambda config: {"m": config["x"]}, tune_config=settings).fit()
    study = results.to_optuna()
    assert study.best_params == results.get_best_result().config
    assert [trial.distributions for trial in study.trials] == [trial.distributions for trial in searcher.study.trials]


@pytest.mark.parametrize("restored", range(4))
def test_the_grid_sampler_does_not_repeat_the_points_of_unfinished_trials(restored):
    searcher = OptunaSearch(sampler=optuna.samplers.GridSampler({"x": [1, 2, 3]}))
    searcher.set_search_properties("loss", "min", {"x": tune.choice([1, 2, 3])})
    searcher.resume(None, restored)
    for number in range(restored, 3):
        searcher.suggest(f"s_{number:05d}")
    assert searcher.suggest("s_00003") == searcher.FINISHED
    assert sorted(trial.params["x"] for trial in searcher.study.trials) == [1, 2, 3]
