"""Every option of every algorithm changes a result, causes a warning, or has a test of its own."""

import functools
import inspect
import pathlib
import random
import time

import numpy as np
import pytest

pytest.importorskip("gymnasium", reason="in the extra `rl`")
pytest.importorskip("torch", reason="in the extra `rl-torch`")

import torch
from gymnasium import spaces

import zmesh.testing
from tests.rl.environments import Corridor, Drift, DriftInTurns
from tests.rl.small import ALGORITHMS, TWO_POLICIES, outputs, random_features, small_config, untimed
from zmesh import rl
from zmesh.exceptions import ConfigError
from zmesh.rl.algorithm import AlgorithmConfig, config_of


def log(metrics_logger):
    metrics_logger.log_value("calls", 1, reduce="sum")


EVALUATED = {"evaluation_interval": 1}
EFFECTS = {  # {option: a value that changes the result}
    **dict.fromkeys(("lr", "actor_lr", "critic_lr", "alpha_lr", "grad_clip", "clip_param"), 1e-4),
    **dict.fromkeys(("gamma", "lambda_", "tau", "epsilon", "clip_rewards", "initial_alpha", "target_entropy"), 0.3),
    **dict.fromkeys(("vf_loss_coeff", "vf_clip_param", "entropy_coeff", "kl_coeff", "kl_target"), 0.3),
    **dict.fromkeys(("vtrace_clip_rho_threshold", "training_intensity"), 0.3),
    **dict.fromkeys(("seed", "num_envs_per_env_runner", "rollout_fragment_length", "minibatch_size", "num_epochs"), 7),
    **dict.fromkeys(("train_batch_size_per_learner", "target_network_update_freq"), 70),
    **dict.fromkeys(("n_step", "metrics_num_episodes_for_smoothing", "evaluation_interval", "evaluation_duration"), 1),
    **dict.fromkeys(("explore", "double_q", "dueling", "vtrace"), False),
    **dict.fromkeys(("use_kl_loss", "use_lstm", "vf_share_layers"), True),
    **dict.fromkeys(("on_train_result", "on_episode_start", "on_episode_step", "on_episode_end"), log),
    "env_config": {"bonus": {1: 1}},
    "observation_filter": "NoFilter",
    "evaluation_duration_unit": "timesteps",
    "evaluation_config": {"explore": True},
    "fcnet_hiddens": [8],
    "fcnet_activation": "relu",
    "conv_filters": [[2, 1, 1]],
    "rl_module_spec": random_features,
    "policies": ["named"],
    "policy_mapping_fn": lambda agent, episode: "ba"[agent],
    "policies_to_train": ["a"],
    "num_steps_sampled_before_learning_starts": 900,
    "replay_buffer_config": {"type": "PrioritizedEpisodeReplayBuffer"},
}
CONTEXTS = {  # {option: the options of both runs}
    **dict.fromkeys(("evaluation_duration", "evaluation_duration_unit", "evaluation_config"), EVALUATED),
    **dict.fromkeys(("policy_mapping_fn", "policies_to_train"), TWO_POLICIES),
    "policies": {"env": DriftInTurns},
    "fcnet_activation": {"fcnet_activation": "tanh"},
    "vtrace": {"vtrace_clip_rho_threshold": 0.5},
    "kl_target": {"kl_target": 1e-9},
    "target_network_update_freq": {"tau": 0.5},
}
IGNORED = {"circular_buffer_num_batches": 9, "circular_buffer_iterations_per_batch": 9}
DEDICATED_TESTS = {
    "test_spaces_and_rendering_reach_the_environment": "observation_space action_space render_env",
    "test_an_iteration_lasts_for_the_minimum_time": "min_time_s_per_iteration",
    "test_learning_continues_without_a_stored_buffer": "store_buffer_in_checkpoints",
    "test_failed_environments_are_recreated": "restart_failed_env_runners",
    "test_runners_have_indices_and_resources": "num_env_runners evaluation_num_env_runners num_cpus_per_env_runner",
    "test_runners_have_indices_and_resources_and_close": "num_gpus_per_env_runner",
    "test_parallel_evaluation_uses_the_previous_policy": "evaluation_parallel_to_training",
    "test_one_stuck_runner_times_out": "sample_timeout_s",
    "test_stale_samples_are_dropped": "max_lag",
    "test_learners_get_their_own_gpus": "num_learners num_cpus_per_learner num_gpus_per_learner",
}


def test_every_option_is_covered():
    options = {name for algo in ALGORITHMS for name in config_of(algo).known}
    assert options == {*EFFECTS, *IGNORED, *" ".join(DEDICATED_TESTS.values()).split()}
    tests = "".join(path.read_text() for path in pathlib.Path(__file__).parent.glob("test_*.py"))
    assert [name for name in DEDICATED_TESTS if f"def {name}" not in tests] == []


def outcome(algo, **options):
    with small_config(algo, **options).build_algo() as built:
        return repr((untimed(built.train()), outputs(built).tolist()))


@functools.cache
def baseline(algo, context):
    first, second = (outcome(algo, **CONTEXTS.get(context, {})) for _ in range(2))
    assert first == second
    return first


@pytest.mark.parametrize(
    ("algo", "name"),
    [
        pytest.param(algo, name, marks=[pytest.mark.slow] if algo in ("DQN", "SAC") else [])
        for algo in ALGORITHMS
        for name in EFFECTS
        if name in config_of(algo).known
    ],
)
@pytest.mark.expects_warnings("rl.ignored_option")
def test_an_option_changes_the_result(algo, name):
    changed = outcome(algo, **CONTEXTS.get(name, {}) | {name: EFFECTS[name]})
    assert changed != baseline(algo, name if name in CONTEXTS else None)


@pytest.mark.parametrize("algo", ["DQN", "SAC"])
def test_each_replay_option_changes_the_result(algo):
    configs = [{}, {"capacity": 200}, {"alpha": 0.6}, {"alpha": 1.0}, {"beta": 1.0}]
    assert len({outcome(algo, replay_buffer_config=config) for config in configs}) == len(configs)


@pytest.mark.parametrize(
    ("algo", "options"),
    [
        *(("APPO", {name: value}) for name, value in IGNORED.items()),
        *(("APPO", {name: 2}) for name in ("max_lag", "sample_timeout_s", "num_cpus_per_learner")),
        ("PPO", {"num_gpus_per_env_runner": 1}),
        ("PPO", {"num_gpus_per_learner": 2, "num_learners": 1}),
        ("PPO", {"kl_coeff": 1, "use_kl_loss": False}),
        ("PPO", {"kl_target": 1, "kl_coeff": 0}),
        ("PPO", {"use_lstm": True, "rl_module_spec": random_features}),
        ("PPO", {"evaluation_parallel_to_training": True}),
        ("APPO", {"vtrace_clip_rho_threshold": 0.5, "vtrace": False}),
        ("DQN", {"epsilon": 0.5, "explore": False}),
        ("DQN", {"replay_buffer_config": {"type": "EpisodeReplayBuffer", "alpha": 1}}),
        ("DQN", {"replay_buffer_config": {"type": "ReservoirReplayBuffer"}}),
        ("SAC", dict.fromkeys(("lr", "actor_lr", "critic_lr", "alpha_lr"), 0.1)),
    ],
)
@pytest.mark.expects_warnings("rl.ignored_option")
def test_an_unused_option_causes_a_warning(algo, options, caplog):
    small_config(algo, **options).build_algo()
    (message,) = caplog.messages
    assert next(iter(options)) in message.partition("has no effect")[0]


@pytest.mark.parametrize("algo", ALGORITHMS)
def test_defaults_cause_no_warning(algo, caplog):
    config = small_config(algo, **small_config(algo).to_dict())
    config.framework("torch").resources(num_gpus=0).api_stack(enable_rl_module_and_learner=True).build_algo()
    assert not caplog.messages


@pytest.mark.expects_warnings("rl.ignored_option")
def test_no_builder_method_swallows_an_argument(caplog):
    for name, method in vars(AlgorithmConfig).items():
        if inspect.isfunction(method) and inspect.getfullargspec(method).varkw:
            caplog.clear()
            try:
                method(rl.PPOConfig(), unheard_of=1)
            except ConfigError:
                continue
            assert "unheard_of" in caplog.text, name
    rl.PPOConfig().framework("tf2").api_stack(enable_rl_module_and_learner=False)
    assert "'tf2' has no effect" in caplog.text
    assert "enable_rl_module_and_learner=False has no effect" in caplog.text


@pytest.mark.expects_warnings("rl.ignored_option")
def test_some_defaults_depend_on_other_options(caplog):
    assert rl.DQNConfig().rl_module({"fcnet_activation": "tanh"}).fcnet_activation == "tanh"
    assert rl.PPOConfig().rl_module(rl.DefaultModelConfig()).fcnet_activation == "tanh"
    assert not caplog.messages
    rl.DQNConfig().rl_module(rl.DefaultModelConfig(fcnet_activation="tanh"))
    assert "in DefaultModelConfig has no effect" in caplog.text
    assert rl.DQNConfig().rl_module(rl.DefaultModelConfig(fcnet_hiddens=[8])).fcnet_activation == "relu"
    assert rl.DQNConfig().training(target_network_update_freq=500).tau == 1
    assert rl.DQNConfig().training(tau=0.1, target_network_update_freq=500).tau == 0.1
    assert rl.PPOConfig().learners(num_learners=2).learners(num_gpus_per_learner=1).num_learners == 2


@pytest.mark.expects_warnings("rl.ignored_option")
def test_env_config_is_merged_deeply_and_never_shared(caplog):
    config = rl.PPOConfig().environment(env_config={"a": {"b": 1}}).environment(env_config={"a": {"c": 2}})
    config.copy().env_config["d"] = rl.PPOConfig().env_config["d"] = 3
    assert (config.env_config, rl.PPOConfig().env_config) == ({"a": {"b": 1, "c": 2}}, {})
    options = {"env_config": {"bonus": {1: 5}}, **EVALUATED}
    assert outcome("PPO", **options, evaluation_config={"env_config": {"bonus": {2: 0}}}) == outcome("PPO", **options)
    rl.PPOConfig().environment(Corridor(), env_config={"length": 2}).build_algo()
    assert "env_config has no effect" in caplog.text


def test_spaces_and_rendering_reach_the_environment():
    created = []

    def make(config, render_mode=None):
        created.append((Drift(config), render_mode))
        return created[-1][0]

    overrides = {"observation_space": spaces.Box(-5, 5, (2, 3)), "action_space": spaces.Discrete(7)}
    with small_config("PPO", make, render_env=True, **overrides).build_algo() as algo:
        algo.train()
    assert outputs(algo).shape[-1] == 7
    assert [mode for _, mode in created] == [None, "human", None]
    assert created[-1][0].observation_space == overrides["observation_space"]


def test_an_iteration_lasts_for_the_minimum_time(monkeypatch):
    class Slow(Drift):
        def step(self, action):
            steps.append(action)
            return super().step(action)

    steps = []
    monkeypatch.setattr(time, "perf_counter", lambda: len(steps))
    outcome("PPO", env=Slow, min_time_s_per_iteration=200)
    assert 200 <= len(steps) < 250


def test_the_seed_covers_global_generators_without_changing_them():
    def draw():
        return random.random() + np.random.random() + float(torch.rand(()))

    class Noisy(Drift):
        def step(self, action):
            return self.observe(), draw(), True, False, {}

    runs = [(outcome("PPO", env=Noisy), draw()) for _ in range(2)]
    assert runs[0][0] == runs[1][0]
    assert runs[0][1] != runs[1][1]


@pytest.mark.parametrize("algo", ["PPO", "APPO", "IMPALA"])
@pytest.mark.parametrize("runners", [0, 1])
@pytest.mark.parametrize(("epochs", "minibatch"), [(1, 50), (1, 10), (3, 50)])
@pytest.mark.expects_warnings("rl.ignored_option")
def test_clipping_kl_and_vtrace_options_either_have_an_effect_or_warn(algo, runners, epochs, minibatch, caplog):
    def learn(**options):
        caplog.clear()
        options |= {"num_env_runners": runners, "num_epochs": epochs, "minibatch_size": minibatch, "lr": 0.01}
        with small_config(algo, **options).build_algo() as built:
            for _ in range(4):
                built.train()
            return outputs(built)

    changes = {"clip_param": 0.001, "use_kl_loss": True, "kl_coeff": 5, "kl_target": 5}
    if algo != "PPO":
        changes |= {"vtrace": False, "vtrace_clip_rho_threshold": 5}
    with zmesh.testing.mesh():
        default_outputs = learn()
        for name, value in changes.items():
            has_effect = np.abs(learn(**{name: value}) - default_outputs).max() > 1e-4
            assert has_effect != (f"{name} has no effect" in caplog.text), name
