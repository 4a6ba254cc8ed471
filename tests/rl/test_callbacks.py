"""Callbacks and custom metrics."""

import pytest

pytest.importorskip("gymnasium", reason="in the extra `rl`")

from tests.rl.small import TWO_POLICIES, small_config
from zmesh import rl
from zmesh.exceptions import ConfigError


class Recount(rl.RLlibCallback):
    def on_episode_start(self, *, episode, **kwargs):
        super().on_episode_start(episode=episode, **kwargs)
        episode.custom_data["total"] = 0

    def on_episode_step(self, *, episode, metrics_logger):
        reward = episode.get_rewards(-1)
        episode.custom_data["total"] += sum(reward.values()) if isinstance(reward, dict) else reward
        metrics_logger.log_value("steps", 1, reduce="lifetime_sum")

    def on_episode_end(self, *, episode, metrics_logger=None, **kwargs):
        assert episode.is_done
        metrics_logger.log_value("episodes", 1, reduce="sum")
        for reduce in ("mean", "min", "max"):
            metrics_logger.log_dict(episode.custom_data, key=reduce, reduce=reduce, window=10)


@pytest.mark.parametrize("options", [{}, TWO_POLICIES])
def test_custom_metrics_match_the_built_in_ones_across_checkpoints(options, tmp_path):
    config = small_config("PPO", evaluation_interval=1, metrics_num_episodes_for_smoothing=10, **options)
    config.callbacks(Recount).build_algo().save_to_path(tmp_path)
    for _ in range(4):
        with config.build_algo() as algo:
            algo.restore_from_path(tmp_path)
            result = algo.train()
            algo.save_to_path(tmp_path)
        assert result["env_runners"]["steps"] == result["num_env_steps_sampled_lifetime"]
        for metrics in (result["env_runners"], result["evaluation"]["env_runners"]):
            assert metrics["episodes"] == metrics["num_episodes"]
            for reduce in ("mean", "min", "max"):
                assert metrics[reduce]["total"] == pytest.approx(metrics[f"episode_return_{reduce}"])


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"key": "num_episodes"}, "conflicts with another metric"),
        ({"key": ("num_episodes", "a", "b")}, "conflicts with another metric"),
        ({"value": None}, "must be a number"),
        ({"reduce": "median"}, "reduce must be one of"),
        ({"window": 0}, "window must be a positive integer"),
    ],
)
def test_an_invalid_metric_is_an_error(arguments, text):
    def log(metrics_logger):
        metrics_logger.log_value(**{"key": "a", "value": 1} | arguments)

    with pytest.raises(ConfigError, match=text):
        small_config("PPO", on_episode_end=log).build_algo().train()


@pytest.mark.expects_warnings("rl.ignored_option")
def test_callbacks_that_cannot_be_combined_are_reported(caplog):
    rl.PPOConfig().callbacks(Recount, on_episode_end=lambda episode: None)
    assert "the method on_episode_end has no effect" in caplog.text
    with pytest.raises(ConfigError, match="single class"):
        rl.PPOConfig().callbacks([Recount, Recount])


def test_a_second_callback_class_replaces_the_first():
    config = rl.PPOConfig().callbacks(Recount).callbacks(on_train_result=print)
    assert config.on_episode_step is not None
    config.callbacks(rl.RLlibCallback)
    assert (config.on_episode_step, config.on_train_result) == (None, print)
