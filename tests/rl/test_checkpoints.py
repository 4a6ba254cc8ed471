"""What a checkpoint cannot store, and checkpoints that are loaded with other options."""

import collections
import http
import pathlib

import numpy as np
import pytest

pytest.importorskip("gymnasium", reason="in the extra `rl`")

from gymnasium import spaces

from tests.rl.environments import Drift
from tests.rl.small import small_config
from zmesh import rl
from zmesh.exceptions import ConfigError
from zmesh.rl.algorithm import STORED_REPLAY_BYTES


def reloaded(folder, **options):
    return rl.Algorithm.from_checkpoint(small_config("PPO", **options).build_algo().save_to_path(folder))


def test_stored_option_values_keep_their_types(tmp_path):
    values = [
        *({(1, 2): {None: b"\xff"}}, frozenset([1]), range(2, 9, 3), pathlib.Path("a"), np.inf, "given again"),
        *({"__type__": "set"}, collections.OrderedDict(b=1), np.float32(0.1), np.zeros((0, 2), np.int8), np.eye(2)),
        spaces.Dict([("z", spaces.Discrete(3, start=1)), ("a", spaces.Box(0, np.inf, (2,), np.int32))]),
        spaces.Tuple([spaces.MultiBinary([2, 3]), spaces.MultiDiscrete([2, 3], start=[1, 1])]),
        spaces.Box(np.float32([0.1, -np.inf]), np.float32([1, 2])),
        spaces.Box(0, 255, (400, 400, 3), np.uint8),
    ]
    assert repr(reloaded(tmp_path, env_config={"values": values}).config.env_config["values"]) == repr(values)


@pytest.mark.parametrize("value", [len, http.HTTPStatus.OK, collections.Counter("a"), np.zeros(100_001)])
def test_a_value_that_cannot_be_stored_raises_an_error_once_it_is_needed(value, tmp_path):
    with pytest.raises(ConfigError, match="env_config="):
        reloaded(tmp_path, env_config={"value": value})
    algo = reloaded(tmp_path, evaluation_config={"env_config": {"value": value}})
    algo.train()
    with pytest.raises(ConfigError, match="evaluation_config="):
        algo.evaluate()


@pytest.mark.expects_warnings("rl.changed_option")
def test_a_lost_callback_is_an_error_and_a_changed_model_causes_a_warning(tmp_path, caplog):
    with pytest.raises(ConfigError, match="could not store on_train_result"):
        reloaded(tmp_path, on_train_result=lambda: None).train()
    assert rl.Algorithm.from_checkpoint(tmp_path, on_train_result=None).train()
    rl.Algorithm.from_checkpoint(tmp_path, fcnet_activation="relu")
    assert "trained with fcnet_activation='tanh'" in caplog.text


def test_a_changed_kl_coefficient_replaces_the_stored_one(tmp_path):
    stored = reloaded(tmp_path, kl_coeff=0.1).train()["learners"]
    assert rl.Algorithm.from_checkpoint(tmp_path, kl_coeff=9).train()["learners"] != stored


@pytest.mark.parametrize("store", [None, False, True])
def test_learning_continues_without_a_stored_buffer(store, tmp_path, monkeypatch):
    monkeypatch.setitem(STORED_REPLAY_BYTES, None, 1000)
    config = small_config("DQN", store_buffer_in_checkpoints=store, num_steps_sampled_before_learning_starts=1500)
    with config.build_algo() as algo:
        assert not algo.train()["learners"]["default_policy"]
        algo.restore_from_path(algo.save_to_path(tmp_path))
        assert algo.train()["learners"]["default_policy"]
    assert (tmp_path / "replay.npz").exists() == bool(store)


def test_a_checkpoint_loads_with_an_instance_and_more_learners(tmp_path):
    reloaded(tmp_path, train_batch_size=60)
    config = rl.Algorithm.from_checkpoint(tmp_path, env=Drift({}), num_learners=1).config.learners(num_learners=2)
    assert config.to_dict()["train_batch_size"] == 60
