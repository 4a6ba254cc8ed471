"""Search spaces: sampling, grid expansion and validation."""

import random
from typing import Any

import numpy as np
import pytest

from zmesh import tune
from zmesh.exceptions import ConfigError
from zmesh.tune.search import BasicVariantGenerator
from zmesh.tune.search._variants import classes, draw, grid_points

DRAWS = 500


def sample_many(domain: Any) -> list[Any]:
    rng = random.Random(1)
    return [domain.draw(rng) for _ in range(DRAWS)]


def test_integer_domains_exclude_the_upper_bound_unless_quantized() -> None:
    assert set(sample_many(tune.randint(2, 5))) == {2, 3, 4}
    assert set(sample_many(tune.qrandint(2, 10, 4))) == {4, 8}
    assert set(sample_many(tune.qrandint(0, 8, 4))) == {0, 4, 8}
    assert set(sample_many(tune.qrandint(2, 5, 1))) == {2, 3, 4}
    assert set(sample_many(tune.lograndint(1, 4))) == {1, 2, 3}
    assert set(sample_many(tune.qlograndint(2, 8, 2))) == {2, 4, 6, 8}


def test_floats_lie_between_their_bounds() -> None:
    assert all(-1 <= value <= 1 for value in sample_many(tune.uniform(-1, 1)))
    assert {round(value, 9) for value in sample_many(tune.quniform(0, 1, 0.25))} == {0, 0.25, 0.5, 0.75, 1}
    below = sum(value < 1e-3 for value in sample_many(tune.loguniform(1e-5, 1e-1)))
    assert DRAWS * 0.4 < below < DRAWS * 0.6, "about half of the samples are below the geometric mean of the bounds"
    assert all(value % 0.5 == 0 for value in sample_many(tune.qrandn(0, 3, 0.5)))


@pytest.mark.parametrize(
    "make",
    [
        lambda: tune.uniform(2, 1),
        lambda: tune.loguniform(0, 1),
        lambda: tune.quniform(0, 1, 0.3),
        lambda: tune.randint(0, float("inf")),  # type: ignore[arg-type]
        lambda: tune.qrandint(5, 7, 4),
        lambda: tune.choice([]),
        lambda: tune.grid_search([]),
        lambda: tune.randn(0, -1),
        lambda: tune.sample_from(3),  # type: ignore[arg-type]
    ],
)
def test_invalid_domains_are_rejected_on_construction(make: Any) -> None:
    with pytest.raises(ConfigError):
        make()


def test_classes_are_found_in_choices_grids_and_containers() -> None:
    space = {"a": tune.choice([list, {"b": [dict]}]), "c": tune.grid_search([set, 1]), "d": (str, tune.uniform(0, 1))}
    assert list(classes(space)) == [list, dict, set, str]


def test_grids_form_a_cartesian_product_and_may_be_nested() -> None:
    space = {"b": {"c": tune.grid_search([3, tune.grid_search([4, 5])])}, "a": tune.grid_search([1, 2])}
    points = list(grid_points(space))
    assert [(point["a"], point["b"]["c"]) for point in points] == [(1, 3), (2, 3), (1, 4), (1, 5), (2, 4), (2, 5)]


def test_sample_from_resolves_dependencies_in_any_order() -> None:
    space = {
        "area": tune.sample_from(lambda config: config["side"]["length"] ** 2),
        "half": tune.sample_from(lambda spec: spec.config.area / 2),
        "side": {"length": tune.choice([3])},
        "kind": tune.choice([{"name": "sgd", "momentum": tune.choice([0.9])}]),
        "layers": [tune.randint(1, 2), (tune.choice(["x"]),)],
    }
    config = draw(space, random.Random(0))
    assert config["area"] == 9
    assert config["half"] == 4.5
    assert config["kind"]["momentum"] == 0.9
    assert config["layers"] == [1, ("x",)]


def test_a_circular_sample_from_dependency_raises_with_the_parameter_names() -> None:
    space = {"a": tune.sample_from(lambda c: c["b"]), "b": tune.sample_from(lambda c: c["a"]), "c": 1}
    with pytest.raises(ConfigError, match="a, b"):
        draw(space, random.Random(0))


def configs(samples: int, space: dict[str, Any], **settings: Any) -> list[dict[str, Any]]:
    searcher = BasicVariantGenerator(**settings)
    assert searcher.set_search_properties(None, None, space, num_samples=samples)
    generated = []
    while (config := searcher.suggest("")) != searcher.FINISHED:
        generated.append(config)
    assert len(generated) == searcher.total
    return generated


def test_each_grid_point_is_sampled_num_samples_times() -> None:
    generated = configs(3, {"a": tune.grid_search([1, 2]), "b": tune.uniform(0, 1)})
    assert [config["a"] for config in generated] == [1, 2] * 3
    assert len({config["b"] for config in generated}) == 6


def test_constant_grid_search_shares_independent_samples_across_grid_points() -> None:
    space = {
        "a": tune.grid_search([1, 2]),
        "free": tune.sample_from(lambda config: config["b"] + random.random()),
        "bound": tune.sample_from(lambda config: config["a"] + config["b"]),
        "b": tune.uniform(0, 1),
    }
    generated = configs(3, space, constant_grid_search=True)
    sampled = [(config["b"], config["free"]) for config in generated]
    assert sampled[::2] == sampled[1::2]
    assert len(set(sampled)) == 3
    assert [config["bound"] for config in generated] == [a + b for b, _ in sampled[::2] for a in (1, 2)]


def test_points_to_evaluate_come_first_and_a_seed_makes_the_rest_reproducible() -> None:
    space = {"x": tune.uniform(0, 1), "y": tune.uniform(0, 1)}
    first, second = (configs(4, space, points_to_evaluate=[{"x": 7}], random_state=5) for _ in range(2))
    assert first == second
    assert first[0]["x"] == 7
    assert 0 <= first[0]["y"] <= 1
    assert len(first) == 4


def test_all_points_to_evaluate_are_tried_even_if_num_samples_is_smaller() -> None:
    points = [{"x": 7}, {"x": 8}]
    assert configs(1, {"x": tune.uniform(0, 1)}, points_to_evaluate=points) == points


@pytest.mark.parametrize("generator", [np.random.RandomState, np.random.default_rng, np.int64])
def test_random_state_accepts_numpy_generators_and_integers(generator: Any) -> None:
    first, same, other = (configs(2, {"x": tune.uniform(0, 1)}, random_state=generator(seed)) for seed in (1, 1, 2))
    assert first == same != other


def test_sample_from_accepts_a_function_without_arguments() -> None:
    assert configs(1, {"x": tune.sample_from(lambda: 5), "size": tune.sample_from(len)}) == [{"x": 5, "size": 2}]
