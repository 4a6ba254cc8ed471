"""For generated configs, a run that is saved and loaded at any iteration equals one that only restarts its episodes.

ZMESH_SEEDS sets the number of configs per algorithm.
"""

import os
import random

import numpy as np
import pytest

pytest.importorskip("gymnasium", reason="in the extra `rl`")
pytest.importorskip("torch", reason="in the extra `rl-torch`")

from gymnasium import spaces

from tests.rl.small import ALGORITHMS, TWO_POLICIES, outputs, random_features, small_config, untimed
from zmesh import rl
from zmesh.rl.algorithm import config_of

CHOICES = {
    "seed": [None, 7],
    "lr": [0.01, ((0, 0.01), (2000, 0.001))],
    "fcnet_hiddens": [[8], (4, 4)],
    "fcnet_activation": ["tanh", "relu"],
    "rl_module_spec": [random_features],
    "use_lstm": [True],
    "observation_filter": ["NoFilter", "MeanStdFilter"],
    "kl_coeff": [0.5],
    "clip_rewards": [True, 1.5],
    "training_intensity": [0.37],
    "target_network_update_freq": [170],
    "num_steps_sampled_before_learning_starts": [1, 1500],
    "replay_buffer_config": [{"capacity": 300}, {"alpha": 0.7}, {"alpha": 1, "capacity": 700}],
    "evaluation_interval": [1, 2],
    "evaluation_config": [{"explore": True}, {"env_config": {"bonus": {1: 9}}}],
    "env_config": [{"bonus": {1: 2.5}}, {"tags": {"a", (1, 2)}}, {"scale": np.float32(2)}],
}


def generate(algo, rng):
    known = config_of(algo).known
    options = {name: rng.choice(values) for name, values in CHOICES.items() if name in known and rng.random() < 0.4}
    if rng.random() < 0.3:
        options |= TWO_POLICIES | {"policies": rng.choice([list, set, tuple])("ba")}
        options["policies_to_train"] = rng.choice([None, {"a"}, ["b"]])
    config = small_config(algo, **options)
    if rng.random() < 0.2:
        everything = config.to_dict()
        return config_of(algo).environment(everything.pop("env")).set(**everything)
    return config


@pytest.mark.parametrize("seed", range(int(os.environ.get("ZMESH_SEEDS", "5"))))
@pytest.mark.parametrize("algo", ALGORITHMS)
@pytest.mark.expects_warnings("rl.ignored_option")
def test_a_resumed_run_equals_the_original(algo, seed, tmp_path):
    rng = random.Random(f"{algo}{seed}")
    config = generate(algo, rng)
    with config.build_algo() as original:
        for _ in range(rng.randrange(3)):
            original.train()
        original.save_to_path(tmp_path)
    if rng.random() < 0.6:
        resumed = rl.Algorithm.from_checkpoint(tmp_path, rl_module_spec=config.get("rl_module_spec"))
    else:
        resumed = config.build_algo()
        resumed.train()  # restoring must discard all of this state
        resumed.restore_from_path(tmp_path)
    with original, resumed:
        assert resumed.config.env_config == config.env_config, "the environment differs"
        assert (outputs(resumed) == outputs(original)).all(), "the loaded policy differs"
        np.testing.assert_equal(untimed(resumed.train()), untimed(original.train()), "the next iteration differs")
        assert (outputs(resumed) == outputs(original)).all(), "the next policy differs"


def test_loading_with_another_seed_changes_the_run(tmp_path):
    small_config("PPO").build_algo().save_to_path(tmp_path)
    stored, same, other = (
        untimed(rl.Algorithm.from_checkpoint(tmp_path, **options).train()) for options in ({}, {"seed": 0}, {"seed": 1})
    )
    assert stored == same != other


def test_loading_restores_a_boolean_box(tmp_path):
    space = spaces.Box(0, 1, (3,), bool)
    small_config("PPO", env_config={"space": space}).build_algo().save_to_path(tmp_path)
    assert rl.Algorithm.from_checkpoint(tmp_path).config.env_config["space"] == space
