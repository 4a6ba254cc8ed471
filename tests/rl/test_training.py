"""End-to-end training in one process and with actors: learning, checkpoints, errors and reproducibility."""

import io
import json
import os
import pathlib
import signal
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest

pytest.importorskip("gymnasium", reason="in the extra `rl`")
from gymnasium import spaces

import zmesh
from tests.rl.environments import Chase, Corridor, Recall, Sides, Target
from zmesh import rl, tune
from zmesh.exceptions import ConfigError

pytestmark = pytest.mark.slow
SMALL = {"train_batch_size": 256, "minibatch_size": 64}


@pytest.fixture(scope="module", autouse=True)
def mesh() -> Iterator[None]:
    with zmesh.init("local", num_cpus=2):
        yield


def test_ppo_solves_cartpole_and_reports_rllib_metric_names() -> None:
    algo = rl.train("CartPole-v1", seed=0)
    assert np.mean([episode.total for episode in algo.episodes[-100:]]) >= 475
    with algo:
        result = algo.train()
    assert result["env_runners"]["episode_return_mean"] > 400
    assert {"episode_len_mean", "num_episodes", "num_episodes_lifetime"} < result["env_runners"].keys()
    assert {"total_loss", "policy_loss", "vf_loss", "entropy"} < result["learners"]["default_policy"].keys()
    assert result["num_env_steps_sampled_lifetime"] < 150_000


@pytest.mark.parametrize("workers", [0, 2])
def test_training_learns_and_is_reproducible_with_a_seed(workers: int) -> None:
    def returns(seed: int) -> Any:
        return rl.train(Corridor, steps=4000, seed=seed, workers=workers, **SMALL).episodes

    first = returns(1)
    assert first == returns(1)
    assert first != returns(2)
    assert np.mean([episode.total for episode in first[-50:]]) > -4


def test_actions_may_be_numbers_in_a_box_with_discrete_observations() -> None:
    algo = rl.train(Target(), steps=8000, seed=0, **SMALL)
    assert np.mean([episode.total for episode in algo.episodes[:100]]) < -25
    assert np.mean([episode.total for episode in algo.episodes[-100:]]) > -15


@pytest.mark.parametrize("space", [spaces.MultiDiscrete([2, 3], start=[0, 5]), spaces.MultiBinary(2)])
def test_multi_discrete_and_multi_binary_actions_are_learned(space: Any) -> None:
    class Both(Corridor):
        """Moves right only if both components of the action have their highest value."""

        action_space = space

        def step(self, action: Any) -> Any:
            assert space.contains(action)
            return super().step(np.array_equal(action, highest))

    highest = [1, 7] if isinstance(space, spaces.MultiDiscrete) else [1, 1]
    algo = rl.train(Both, env_config={"length": 1}, steps=4000, seed=0, **SMALL)
    assert algo.get_module().action(np.array([0])).tolist() == highest


def test_sac_learns_in_few_steps_and_resumes_from_a_checkpoint(tmp_path: pathlib.Path) -> None:
    config = rl.SACConfig().environment(Target).rl_module({"fcnet_hiddens": [32]}).debugging(seed=0)
    with config.build_algo() as algo:
        for _ in range(2):
            algo.train()
        assert algo.evaluate()["env_runners"]["episode_return_mean"] > -10
        path = algo.save_to_path(tmp_path / "target")
    with rl.Algorithm.from_checkpoint(path) as restored:
        assert restored.train()["learners"]["default_policy"]["alpha_value"] < 1
    with pytest.raises(ConfigError, match="Use PPO"):
        rl.train(Corridor, algo="SAC")


@pytest.mark.parametrize("config", [rl.APPOConfig, rl.IMPALAConfig])
@pytest.mark.parametrize("actors", [0, 1])  # with more, the order of the samples depends on timing
def test_appo_and_impala_learn_with_and_without_a_runner_actor(config: Any, actors: int) -> None:
    builder = config().environment(Corridor).training(train_batch_size=256, minibatch_size=64).debugging(seed=0)
    with builder.env_runners(num_env_runners=actors).build_algo() as algo:
        results = [algo.train() for _ in range(40)]
        assert algo.evaluate()["env_runners"]["episode_return_mean"] == -3
    assert results[-1]["num_env_steps_dropped_lifetime"] == 0


@pytest.mark.parametrize("options", [{}, {"dueling": False, "double_q": False, "n_step": 1, "tau": 1.0}])
def test_dqn_learns_and_resumes_from_a_checkpoint(tmp_path: pathlib.Path, options: Any) -> None:
    config = rl.DQNConfig().environment(Corridor).training(epsilon=[[0, 1.0], [1500, 0.0]], **options)
    if options:
        config.training(target_network_update_freq=100)
    with config.debugging(seed=0).build_algo() as algo:
        for _ in range(3):
            algo.train()
        assert algo.evaluate()["env_runners"]["episode_return_mean"] == -3
        path = algo.save_to_path(tmp_path / "corridor")
    with rl.Algorithm.from_checkpoint(path) as restored:
        assert restored.train()["env_runners"]["episode_return_max"] == -3
    with pytest.raises(ConfigError, match="Use SAC or PPO"):
        rl.train(Target, algo="DQN")


class FullDisk(io.StringIO):
    def write(self, text: str) -> int:
        raise OSError(28, "No space left on device")


@pytest.mark.parametrize("stderr", [None, FullDisk()])
def test_training_continues_if_the_status_line_cannot_be_written(stderr: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stderr", stderr)
    assert rl.train(Corridor, steps=64, **SMALL).iteration == 1


class Jammed(Corridor):
    def step(self, action: Any) -> Any:
        if self.steps == 20:
            raise RuntimeError("the motor is jammed")
        return super().step(0)


class NanReward(Corridor):
    def step(self, action: Any) -> Any:
        observation, _, *others = super().step(0)
        return observation, float("nan") if self.steps == 20 else 0.0, *others


@pytest.mark.parametrize("workers", [0, 1])
def test_an_environment_exception_keeps_its_type_and_gains_a_note(workers: int) -> None:
    with pytest.raises(RuntimeError, match="the motor is jammed") as caught:
        rl.train(Jammed, workers=workers)
    (note,) = caught.value.__notes__
    assert "step() of Jammed" in note
    assert "env 0, step 20" in note
    where = r"runner 0, env 0, step 19" if workers else r"env 0, step 19"
    with pytest.raises(rl.EnvError, match=rf"NanReward \({where}\): reward is nan"):
        rl.train(NanReward, workers=workers)


@pytest.mark.parametrize("reward", [None, "1", np.zeros(2)])
def test_a_non_numeric_reward_is_reported_with_its_env_and_step(reward: Any) -> None:
    class BadReward(Corridor):
        def step(self, action: Any) -> Any:
            observation, number, *others = super().step(0)
            return observation, reward if self.steps == 20 else number, *others

    with pytest.raises(rl.EnvError, match=r"BadReward \(env 0, step 19\): reward must be a number; got "):
        rl.train(BadReward)


def test_record_rejects_an_environment_without_images_and_a_path_that_is_not_a_gif(tmp_path: pathlib.Path) -> None:
    pytest.importorskip("PIL", reason="in the extra `rl-show`")
    with pytest.raises(ConfigError, match="to return a uint8 array"):
        corridor_config().build_algo().record(tmp_path / "video.gif")
    with pytest.raises(ConfigError, match=r"must end in \.gif"):
        corridor_config().build_algo().record("video.mp4")


def corridor_config() -> rl.PPOConfig:
    return rl.PPOConfig().environment(Corridor).training(**SMALL).debugging(seed=3)


def test_a_checkpoint_contains_no_pickle_and_resumes_training(tmp_path: pathlib.Path) -> None:
    with corridor_config().build() as algo:
        for _ in range(3):
            before = algo.train()
        path = algo.save_to_path(tmp_path / "corridor")
        batch = {"obs": np.array([[0], [1], [3]], np.float32)}
        expected = algo.get_module().forward_inference(batch)
    for file in tmp_path.glob("*/*.npz"):
        with np.load(file, allow_pickle=False) as arrays:
            assert all(arrays[name].dtype != object for name in arrays)
    results = []
    for _ in range(2):
        with rl.Algorithm.from_checkpoint(path) as restored:
            actual = restored.get_module().forward_inference(batch)
            assert (actual["action_dist_inputs"] == expected["action_dist_inputs"]).all()
            results.append(restored.train())
    assert results[0]["learners"] == results[1]["learners"]
    for location in (path, f"{path}/learner_group/learner/rl_module/default_policy"):  # the latter is RLlib's layout
        assert rl.RLModule.from_checkpoint(location).forward_inference(batch)["actions"].tolist() == [1, 1, 1]
    assert results[0]["training_iteration"] == 4
    assert results[0]["num_env_steps_sampled_lifetime"] > before["num_env_steps_sampled_lifetime"]
    with pytest.raises(ConfigError, match="fcnet_hiddens"):
        corridor_config().rl_module({"fcnet_hiddens": [8]}).build_algo().restore_from_path(path)


class DictCorridor(Corridor):
    """Has nested Dict observations."""

    observation_space = spaces.Dict(at=spaces.Box(0, 4, (1,), np.float32), more=spaces.Dict(one=spaces.Discrete(2)))

    def observe(self) -> Any:
        return {"at": super().observe(), "more": {"one": 1}}


def test_forward_inference_accepts_a_dict_of_batched_arrays() -> None:
    module = rl.PPOConfig().environment(DictCorridor).build_algo().get_module()
    result = module.forward_inference({"obs": {"at": np.zeros((3, 1), np.float32), "more": {"one": np.ones(3, int)}}})
    assert result["actions"].tolist() == [module.action(DictCorridor().observe())] * 3


def test_rllib_style_callbacks_can_read_the_episode_length_and_return() -> None:
    class Callbacks:
        def on_episode_end(self, *, episode: Any, **_: Any) -> None:
            episodes.append((len(episode), episode.get_return()))

    episodes: list[Any] = []
    rl.PPOConfig().environment(Target).callbacks(Callbacks).build_algo().train()
    assert {length for length, _ in episodes} == {1}
    assert all(total <= 0 for _, total in episodes)


def test_saving_preserves_other_files_and_loading_names_a_corrupt_one(tmp_path: pathlib.Path) -> None:
    (tmp_path / "notes").touch()
    with corridor_config().build_algo() as algo:
        for _ in range(2):
            path = algo.save_to_path(f"{tmp_path}/")
    assert (tmp_path / "notes").exists()
    assert rl.Algorithm.from_checkpoint(path).iteration == 0
    (tmp_path / "weights.npz").write_bytes(b"PK")
    with pytest.raises(ConfigError, match=r"corrupt: weights\.npz"):
        rl.Algorithm.from_checkpoint(path)


def test_an_untrusted_checkpoint_cannot_run_code_through_its_env_class(tmp_path: pathlib.Path) -> None:
    path = pathlib.Path(corridor_config().build_algo().save_to_path(tmp_path / "given"))
    for name in ("os:system", "antigravity:fly", "subprocess:Popen"):
        state = json.loads((path / "state.json").read_text()) | {"env": {"class": name}}
        (path / "state.json").write_text(json.dumps(state))
        with pytest.raises(ConfigError, match="cannot recreate the environment Corridor"):
            rl.Algorithm.from_checkpoint(path)
    assert rl.Algorithm.from_checkpoint(path, env=Corridor).iteration == 0


@pytest.mark.parametrize("actors", [0, 2])
@pytest.mark.expects_warnings("rl.ignored_option")
def test_evaluation_runs_whole_episodes_with_greedy_actions(actors: int) -> None:
    """There are fewer CPUs than actors, which share them."""
    config = (
        corridor_config()
        .env_runners(num_env_runners=actors)
        .evaluation(
            evaluation_interval=2,
            evaluation_duration=5,
            evaluation_num_env_runners=actors,
            evaluation_parallel_to_training=True,
        )
    )
    with config.build_algo() as algo:
        results = [algo.train() for _ in range(12)]
    assert ["evaluation" in result for result in results[:4]] == [False, True, False, True]
    evaluation_metrics = results[-1]["evaluation"]["env_runners"]
    assert (evaluation_metrics["num_episodes"], evaluation_metrics["episode_return_mean"]) == (5, -3)


class Endless(Corridor):
    def step(self, action: Any) -> Any:
        return self.observe(), 1.0, False, False, {}


@pytest.mark.expects_warnings("rl.endless_episodes")
def test_evaluation_can_count_timesteps_and_truncates_endless_episodes(caplog: pytest.LogCaptureFixture) -> None:
    evaluation = {"evaluation_duration": 9, "evaluation_duration_unit": "timesteps"}
    with rl.PPOConfig().environment(Target).evaluation(**evaluation).build_algo() as algo:
        assert algo.evaluate()["env_runners"]["num_episodes"] == 9
    algo = rl.train(Endless, steps=64, **SMALL)
    evaluation_metrics = algo.evaluate()["env_runners"]
    assert evaluation_metrics["num_episodes"] == 10
    assert evaluation_metrics["episode_return_mean"] >= 10_000
    assert "10 episodes of Endless did not finish within 10000 steps" in caplog.text


def test_convolutional_and_lstm_policies_learn_and_are_saved(tmp_path: pathlib.Path) -> None:
    """A policy that ignored the image, or had no memory, would be right only half of the time."""
    torch = pytest.importorskip("torch", reason="in the extra `rl-torch`")

    def trained(env: Any, workers: int = 0, steps: int = 500, **options: Any) -> rl.Algorithm:
        return rl.train(env, steps=steps, seed=1, workers=workers, **SMALL, **options)

    algo = trained(Recall, steps=4000, lr=3e-3, use_lstm=True)
    assert np.mean([episode.total for episode in algo.episodes[-100:]]) > 0.7
    short = [trained(Recall, workers=1, use_lstm=True).episodes for _ in range(2)]
    assert short[0] == short[1]

    algo = trained(Sides, steps=1500, num_epochs=5)
    restored = rl.Algorithm.from_checkpoint(algo.save_to_path(tmp_path / "sides"), env=Sides)
    env = Sides()
    env.reset(seed=0)
    images, sides = zip(*[(torch.from_numpy(env.observe()), env.side) for _ in range(50)], strict=True)
    result = restored.get_module().forward_inference({"obs": torch.stack(images)})
    assert (result["actions"].numpy() == sides).mean() > 0.8
    assert result["action_dist_inputs"].shape == (50, 2)
    with algo, restored:
        assert algo.train()["learners"] == restored.train()["learners"]


def test_dqn_learns_from_images() -> None:
    pytest.importorskip("torch", reason="in the extra `rl-torch`")
    options = {"epsilon": [[0, 1.0], [500, 0.0]], "gamma": 0, "n_step": 1, "train_batch_size": 64}
    algo = rl.train(Sides, algo="DQN", steps=1000, seed=0, **options)
    assert algo.evaluate()["env_runners"]["episode_return_mean"] > 9


@pytest.mark.parametrize("env", [Recall, Sides])
def test_an_lstm_has_the_same_state_in_learning_as_in_sampling(env: Any) -> None:
    """Before the first gradient step, the learner's policy equals the runner's, although it unrolls whole sequences."""
    pytest.importorskip("torch", reason="in the extra `rl-torch`")
    config = rl.PPOConfig().environment(env).rl_module(model_config={"use_lstm": True}).debugging(seed=0)
    with config.training(lr=0.03, train_batch_size=512, minibatch_size=10_000, num_epochs=1).build_algo() as algo:
        learner_metrics = [algo.train()["learners"]["default_policy"] for _ in range(3)]
    assert [metrics["mean_kl_loss"] for metrics in learner_metrics] == pytest.approx([0, 0, 0], abs=1e-6)


def test_a_custom_module_learns_and_must_return_two_tensors(tmp_path: pathlib.Path) -> None:
    torch = pytest.importorskip("torch", reason="in the extra `rl-torch`")

    class Net(torch.nn.Module):  # type: ignore[misc]  # torch is Any
        def __init__(self, observations: Any, actions: Any) -> None:
            super().__init__()
            self.layers = torch.nn.Linear(*observations.shape, 16), torch.nn.Linear(16, actions.n + 1)
            self.body = torch.nn.Sequential(self.layers[0], torch.nn.Tanh(), self.layers[1])

        def forward(self, inputs: Any) -> Any:
            outputs = self.body(inputs)
            return outputs[:, 1:], outputs[:, 0]

    config = corridor_config().rl_module(rl_module_spec=Net)
    with config.build_algo() as algo:
        assert [algo.train() for _ in range(15)][-1]["env_runners"]["episode_return_mean"] > -5
    path = algo.save_to_path(tmp_path / "own")
    with pytest.raises(ConfigError, match="rl_module_spec="):
        rl.Algorithm.from_checkpoint(path)
    restored = rl.Algorithm.from_checkpoint(path, rl_module_spec=Net)
    assert restored.evaluate()["env_runners"]["episode_return_mean"] == -3
    with pytest.raises(ConfigError, match=r"forward\(\) of Linear must return two tensors"):
        config.rl_module(rl_module_spec=lambda *_: torch.nn.Linear(1, 2)).build_algo()


def chase_config() -> rl.PPOConfig:
    return (
        rl.PPOConfig()
        .environment(Chase)
        .training(lr=3e-3, gamma=0.9)
        .multi_agent(
            policies=["hunts", "runs"],
            policy_mapping_fn=lambda agent, episode: "hunts" if agent == "hunter" else "runs",
            policies_to_train=["hunts"],
        )
        .debugging(seed=0)
    )


@pytest.mark.parametrize("workers", [0, 1])
def test_agents_get_separate_policies_and_only_policies_to_train_learn(workers: int, tmp_path: pathlib.Path) -> None:
    """The hunter catches both agents by always moving right. A caught agent takes no more steps."""
    with chase_config().env_runners(num_env_runners=workers).build_algo() as algo:
        results = [algo.train() for _ in range(9)]
    agent_returns = results[-1]["env_runners"]["agent_episode_returns_mean"]
    assert list(results[-1]["learners"]) == ["hunts"]
    assert agent_returns["hunter"] > 1.8
    restored = rl.Algorithm.from_checkpoint(algo.save_to_path(tmp_path / "chase"), env=Chase)
    evaluation_metrics = restored.evaluate()["env_runners"]
    assert evaluation_metrics["agent_episode_returns_mean"] == {"hunter": 2, "first": -1, "second": -1}
    assert evaluation_metrics["episode_len_mean"] == 4
    assert restored.get_module("hunts").action(np.array([1, 4])) == 1


def test_policies_that_do_not_fit_the_agents_are_errors() -> None:
    config = rl.PPOConfig().environment(Chase)
    with pytest.raises(ConfigError, match="'hunter' and 'first' have different spaces"):
        config.build_algo()
    with pytest.raises(ConfigError, match="maps 'hunter' to the unknown policy 'a'; the policies are"):
        config.multi_agent(policies=["b"], policy_mapping_fn=lambda agent, episode: "a").build_algo()
    with pytest.raises(ConfigError, match="this one has no possible_agents"):
        config.environment(Corridor).build_algo()


def test_plot_and_record_write_a_learning_curve_and_a_video(tmp_path: pathlib.Path) -> None:
    image = pytest.importorskip("PIL.Image", reason="in the extra `rl-show`")
    pytest.importorskip("pygame", reason="in the extra `rl-show`")
    algo = rl.train("CartPole-v1", steps=3000, seed=0)
    algo.plot(tmp_path / "curve.png")
    assert algo.record(tmp_path / "episode.gif") > 10
    with image.open(tmp_path / "curve.png") as curve, image.open(tmp_path / "episode.gif") as video:
        assert (curve.width > 500, video.n_frames > 2) == (True, True)
    assert chase_config().build_algo().record(tmp_path / "chase.gif") == 0, "the game is zero-sum"


def test_tune_searches_learning_rates_and_its_best_checkpoint_loads(tmp_path: pathlib.Path) -> None:
    rl.register_env("corridor", Corridor)
    config = corridor_config().environment("corridor").training(lr=tune.grid_search([1e-6, 3e-3]))
    results = tune.Tuner(
        "PPO",
        param_space=config,
        tune_config=tune.TuneConfig(metric="env_runners/episode_return_mean", mode="max"),
        run_config=tune.RunConfig(
            storage_path=tmp_path,
            stop={"training_iteration": 10},
            checkpoint_config=tune.CheckpointConfig(checkpoint_at_end=True),
        ),
    ).fit()
    best = results.get_best_result()
    assert best.config["lr"] == 3e-3
    with rl.Algorithm.from_checkpoint(best.checkpoint) as algo:
        assert algo.evaluate()["env_runners"]["episode_return_mean"] == -3


class DiesOnce(Corridor):
    def __init__(self, config: dict[str, Any]) -> None:
        super().__init__()
        self.path = pathlib.Path(config["path"])

    def step(self, action: Any) -> Any:
        if self.steps == 3 and not self.path.exists():
            self.path.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return super().step(action)


@pytest.mark.expects_warnings("rl.restart")
def test_a_runner_that_dies_is_restarted_and_counted(tmp_path: pathlib.Path) -> None:
    config = corridor_config().environment(DiesOnce, env_config={"path": str(tmp_path / "dead")})
    with config.env_runners(num_env_runners=1).build_algo() as algo:
        assert algo.train()["num_runner_restarts"] == 1


def test_unknown_options_invalid_values_and_unknown_environments_are_rejected() -> None:
    with pytest.raises(ConfigError, match="'entropy_coef'; did you mean 'entropy_coeff'"):
        rl.train(Corridor, entropy_coef=0.1)
    with pytest.raises(ConfigError, match="gamma must be a number between 0 and 1; got 2"):
        rl.train(Corridor, gamma=2)
    with pytest.raises(ConfigError, match="unknown environment 'CartPole-v9'"):
        rl.train("CartPole-v9")
