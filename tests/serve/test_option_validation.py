"""How the options of a deployment are converted, checked and read back."""

from typing import Any

import pytest

from zmesh import serve
from zmesh.exceptions import ConfigError
from zmesh.serve.config import AutoscalingConfig, DeploymentOptions


class Empty:
    pass


def test_options_can_be_read_as_attributes_of_a_deployment() -> None:
    @serve.deployment(user_config=3)
    class Model:
        pass

    assert (Model.num_replicas, Model.user_config, Model.options(num_replicas=2).num_replicas) == (1, 3, 2)
    with pytest.raises(AttributeError, match="no attribute or option 'url'"):
        _ = Model.url


def test_numeric_options_accept_strings() -> None:
    scaling = {"max_replicas": "4", "target_num_ongoing_requests_per_replica": "1.5"}  # Ray's former name
    options = DeploymentOptions("7", max_ongoing_requests=3, autoscaling_config=scaling)  # type: ignore[arg-type]
    assert options.name == "7"
    assert options.autoscaling_config == AutoscalingConfig(max_replicas=4, target_ongoing_requests=1.5)
    assert serve.deployment(num_replicas="2")(Empty).num_replicas == 2


def test_an_autoscaling_config_copy_is_validated_when_it_is_used() -> None:
    invalid = AutoscalingConfig().copy(update={"min_replicas": 2})
    assert invalid.copy(update={"max_replicas": 3}) == AutoscalingConfig(min_replicas=2, max_replicas=3)
    with pytest.raises(ConfigError, match="max_replicas must be an integer of at least 2"):
        DeploymentOptions(autoscaling_config=invalid)


def test_num_replicas_auto_has_its_own_autoscaling_defaults() -> None:
    for given in ({"target_ongoing_requests": 7}, AutoscalingConfig(target_ongoing_requests=7)):
        scaling = DeploymentOptions(num_replicas="auto", autoscaling_config=given).autoscaling_config  # type: ignore[arg-type]
        assert scaling == AutoscalingConfig(max_replicas=100, target_ongoing_requests=7)


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"name": 3}, "name must be a string"),
        ({"ray_actor_options": 3}, "ray_actor_options must be a dict"),
        ({"backpressure_config": {"retry_after_s": "soon"}}, "retry_after_s must be a non-negative number"),
        (
            {"autoscaling_config": {"initial_replicas": 3, "max_replicas": 2}},
            "max_replicas must be an integer of at least 3",
        ),
        ({"rolling_update_percentage": 20}, "greater than 0 and at most 1"),
        ({"autoscaling_config": {"look_back_period_s": 0}}, "look_back_period_s must be a number greater than 0"),
        ({"placement_group_strategy": "PACK"}, "requires placement_group_bundles"),
        ({"placement_group_bundles": [{"CPU": 1}], "placement_group_strategy": "TIGHT"}, "strategy must be one of"),
        ({"placement_group_bundles": [{"CPU": 1}], "ray_actor_options": {"num_cpus": 2}}, "not fit in bundle 0"),
    ],
)
def test_the_error_for_an_invalid_option_names_it(given: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        serve.deployment(Empty, **given)


@pytest.mark.expects_warnings("serve.ignored_option")
def test_max_surge_percent_is_ignored_with_one_warning(caplog: pytest.LogCaptureFixture) -> None:
    deployment = serve.deployment(max_surge_percent=None)(Empty)
    assert not caplog.messages
    deployment.options(max_surge_percent=20).options(max_surge_percent=0)
    assert ["max_surge_percent has no effect" in warning for warning in caplog.messages] == [True]
