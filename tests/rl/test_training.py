"""Training in one process and with actors: results, errors of environments, the same seed."""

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


def test_the_pole_is_balanced_and_the_results_have_the_names_of_rllib() -> None:
    algo = rl.train("CartPole-v1", seed=0)
    assert np.mean([one.total for one in algo.episodes[-100:]]) >= 475
    with algo:
        result = algo.train()
    assert result["env_runners"]["episode_return_mean"] > 400
    assert {"episode_len_mean", "num_episodes", "num_episodes_lifetime"} < result["env_runners"].keys()
    assert {"total_loss", "policy_loss", "vf_loss", "entropy"} < result["learners"]["default_policy"].keys()
    assert result["num_env_steps_sampled_lifetime"] < 150_000


@pytest.mark.parametrize("workers", [0, 2])
def test_the_same_seed_is_the_same_run_and_it_learns(workers: int) -> None:
    def returns(seed: int) -> Any:
        return rl.train(Corridor, steps=4000, seed=seed, workers=workers, **SMALL).episodes

    first = returns(1)
    assert first == returns(1)
    assert first != returns(2)
    assert np.mean([one.total for one in first[-50:]]) > -4


def test_actions_may_be_numbers_and_observations_names() -> None:
    algo = rl.train(Target(), steps=8000, seed=0, **SMALL)
    assert np.mean([one.total for one in algo.episodes[:100]]) < -25
    assert np.mean([one.total for one in algo.episodes[-100:]]) > -15


@pytest.mark.parametrize("space", [spaces.MultiDiscrete([2, 3], start=[0, 5]), spaces.MultiBinary(2)])
def test_choices_may_be_made_several_at_once(space: Any) -> None:
    class Both(Corridor):
        """Goes on if both choices are the highest."""

        action_space = space

        def step(self, action: Any) -> Any:
            assert space.contains(action)
            return super().step(np.array_equal(action, highest))

    highest = [1, 7] if isinstance(space, spaces.MultiDiscrete) else [1, 1]
    algo = rl.train(Both, env_config={"length": 1}, steps=4000, seed=0, **SMALL)
    assert algo.get_module().action(np.array([0])).tolist() == highest


def test_soft_actor_critic_finds_the_target_in_few_steps_and_goes_on_from_a_checkpoint(tmp_path: pathlib.Path) -> None:
    config = rl.SACConfig().environment(Target).rl_module({"fcnet_hiddens": [32]}).debugging(seed=0)
    with config.build_algo() as algo:
        for _ in range(2):
            algo.train()
        assert algo.evaluate()["env_runners"]["episode_return_mean"] > -10
        path = algo.save_to_path(tmp_path / "target")
    with rl.Algorithm.from_checkpoint(path) as again:
        assert again.train()["learners"]["default_policy"]["alpha_value"] < 1
    with pytest.raises(ConfigError, match="Use PPO"):
        rl.train(Corridor, algo="SAC")


@pytest.mark.parametrize("config", [rl.APPOConfig, rl.IMPALAConfig])
@pytest.mark.parametrize("actors", [0, 1])  # with more it is up to the clock which steps come first
def test_actors_that_do_not_wait_for_each_other_learn_too(config: Any, actors: int) -> None:
    given = config().environment(Corridor).training(train_batch_size=256, minibatch_size=64).debugging(seed=0)
    with given.env_runners(num_env_runners=actors).build_algo() as algo:
        results = [algo.train() for _ in range(40)]
        assert algo.evaluate()["env_runners"]["episode_return_mean"] == -3
    assert results[-1]["num_env_steps_dropped_lifetime"] == 0


@pytest.mark.parametrize("options", [{}, {"dueling": False, "double_q": False, "n_step": 1, "tau": 1.0}])
def test_deep_q_networks_find_the_way_and_go_on_from_a_checkpoint(tmp_path: pathlib.Path, options: Any) -> None:
    config = rl.DQNConfig().environment(Corridor).training(epsilon=[[0, 1.0], [1500, 0.0]], **options)
    if options:
        config.training(target_network_update_freq=100)
    with config.debugging(seed=0).build_algo() as algo:
        for _ in range(3):
            algo.train()
        assert algo.evaluate()["env_runners"]["episode_return_mean"] == -3
        path = algo.save_to_path(tmp_path / "corridor")
    with rl.Algorithm.from_checkpoint(path) as again:
        assert again.train()["env_runners"]["episode_return_max"] == -3
    with pytest.raises(ConfigError, match="Use SAC or PPO"):
        rl.train(Target, algo="DQN")


class FullDisk(io.StringIO):
    def write(self, text: str) -> int:
        raise OSError(28, "No space left on device")


@pytest.mark.parametrize("stderr", [None, FullDisk()])
def test_a_line_that_cannot_be_written_does_not_end_the_training(stderr: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stderr", stderr)
    assert rl.train(Corridor, steps=64, **SMALL).iteration == 1


class Jammed(Corridor):
    def step(self, action: Any) -> Any:
        if self.steps == 20:
            raise RuntimeError("the motor is jammed")
        return super().step(0)


class Silent(Corridor):
    def step(self, action: Any) -> Any:
        observation, _, *others = super().step(0)
        return observation, float("nan") if self.steps == 20 else 0.0, *others


@pytest.mark.parametrize("workers", [0, 1])
def test_an_error_of_the_environment_is_raised_as_it_is(workers: int) -> None:
    with pytest.raises(RuntimeError, match="the motor is jammed") as caught:
        rl.train(Jammed, workers=workers)
    (note,) = caught.value.__notes__
    assert "step() of Jammed" in note
    assert "env 0, step 20" in note
    where = r"runner 0, env 0, step 19" if workers else r"env 0, step 19"
    with pytest.raises(rl.EnvError, match=rf"Silent \({where}\): reward is nan"):
        rl.train(Silent, workers=workers)


@pytest.mark.parametrize("reward", [None, "1", np.zeros(2)])
def test_a_reward_that_is_no_number_is_an_error_that_names_the_place(reward: Any) -> None:
    class Odd(Corridor):
        def step(self, action: Any) -> Any:
            observation, number, *others = super().step(0)
            return observation, reward if self.steps == 20 else number, *others

    with pytest.raises(rl.EnvError, match=r"Odd \(env 0, step 19\): reward must be a number; got "):
        rl.train(Odd)


def test_a_film_of_an_environment_without_pictures_is_an_error_that_says_so(tmp_path: pathlib.Path) -> None:
    pytest.importorskip("PIL", reason="in the extra `rl-show`")
    with pytest.raises(ConfigError, match="to return a uint8 array"):
        config_of_corridor().build_algo().record(tmp_path / "film.gif")
    with pytest.raises(ConfigError, match=r"must end in \.gif"):
        config_of_corridor().build_algo().record("film.mp4")


def config_of_corridor() -> rl.PPOConfig:
    return rl.PPOConfig().environment(Corridor).training(**SMALL).debugging(seed=3)


def test_a_checkpoint_holds_no_pickle_and_goes_on_where_it_was(tmp_path: pathlib.Path) -> None:
    with config_of_corridor().build() as algo:
        for _ in range(3):
            before = algo.train()
        path = algo.save_to_path(tmp_path / "corridor")
        seen = {"obs": np.array([[0], [1], [3]], np.float32)}
        expected = algo.get_module().forward_inference(seen)
    for file in tmp_path.glob("*/*.npz"):
        with np.load(file, allow_pickle=False) as arrays:
            assert all(arrays[name].dtype != object for name in arrays)
    results = []
    for _ in range(2):
        with rl.Algorithm.from_checkpoint(path) as again:
            found = again.get_module().forward_inference(seen)
            assert (found["action_dist_inputs"] == expected["action_dist_inputs"]).all()
            results.append(again.train())
    assert results[0]["learners"] == results[1]["learners"]
    for place in (path, f"{path}/learner_group/learner/rl_module/default_policy"):  # the latter is where RLlib has it
        assert rl.RLModule.from_checkpoint(place).forward_inference(seen)["actions"].tolist() == [1, 1, 1]
    assert results[0]["training_iteration"] == 4
    assert results[0]["num_env_steps_sampled_lifetime"] > before["num_env_steps_sampled_lifetime"]
    with pytest.raises(ConfigError, match="fcnet_hiddens"):
        config_of_corridor().rl_module({"fcnet_hiddens": [8]}).build_algo().restore_from_path(path)


class Named(Corridor):
    """Says by names what it shows."""

    observation_space = spaces.Dict(at=spaces.Box(0, 4, (1,), np.float32), more=spaces.Dict(one=spaces.Discrete(2)))

    def seen(self) -> Any:
        return {"at": super().seen(), "more": {"one": 1}}


def test_a_batch_of_observations_by_name_has_arrays_by_name() -> None:
    module = rl.PPOConfig().environment(Named).build_algo().get_module()
    found = module.forward_inference({"obs": {"at": np.zeros((3, 1), np.float32), "more": {"one": np.ones(3, int)}}})
    assert found["actions"].tolist() == [module.action(Named().seen())] * 3


def test_callbacks_of_rllib_ask_an_episode_for_its_length_and_return() -> None:
    class Callbacks:
        def on_episode_end(self, *, episode: Any, **_: Any) -> None:
            seen.append((len(episode), episode.get_return()))

    seen: list[Any] = []
    rl.PPOConfig().environment(Target).callbacks(Callbacks).build_algo().train()
    assert {length for length, _ in seen} == {1}
    assert all(total <= 0 for _, total in seen)


def test_a_checkpoint_leaves_other_files_alone_and_says_what_is_damaged(tmp_path: pathlib.Path) -> None:
    (tmp_path / "notes").touch()
    with config_of_corridor().build_algo() as algo:
        for _ in range(2):
            path = algo.save_to_path(f"{tmp_path}/")
    assert (tmp_path / "notes").exists()
    assert rl.Algorithm.from_checkpoint(path).iteration == 0
    (tmp_path / "weights.npz").write_bytes(b"PK")
    with pytest.raises(ConfigError, match=r"corrupt: weights\.npz"):
        rl.Algorithm.from_checkpoint(path)


def test_a_checkpoint_of_a_stranger_names_no_code_that_runs(tmp_path: pathlib.Path) -> None:
    path = pathlib.Path(config_of_corridor().build_algo().save_to_path(tmp_path / "given"))
    for name in ("os:system", "antigravity:fly", "subprocess:Popen"):
        facts = json.loads((path / "state.json").read_text()) | {"env": {"class": name}}
        (path / "state.json").write_text(json.dumps(facts))
        with pytest.raises(ConfigError, match="cannot recreate the environment Corridor"):
            rl.Algorithm.from_checkpoint(path)
    assert rl.Algorithm.from_checkpoint(path, env=Corridor).iteration == 0


@pytest.mark.parametrize("actors", [0, 2])
def test_evaluation_plays_whole_episodes_with_the_best_actions(actors: int) -> None:
    """There are fewer CPUs than actors, which share them."""
    config = (
        config_of_corridor()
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
    played = results[-1]["evaluation"]["env_runners"]
    assert (played["num_episodes"], played["episode_return_mean"]) == (5, -3)


class Endless(Corridor):
    def step(self, action: Any) -> Any:
        return self.seen(), 1.0, False, False, {}


def test_an_evaluation_may_take_steps_and_ends_if_episodes_do_not(caplog: pytest.LogCaptureFixture) -> None:
    evaluation = {"evaluation_duration": 9, "evaluation_duration_unit": "timesteps"}
    with rl.PPOConfig().environment(Target).evaluation(**evaluation).build_algo() as algo:
        assert algo.evaluate()["env_runners"]["num_episodes"] == 9
    algo = rl.train(Endless, steps=64, **SMALL)
    played = algo.evaluate()["env_runners"]
    assert played["num_episodes"] == 10
    assert played["episode_return_mean"] >= 10_000
    assert "10 episodes of Endless did not finish within 10000 steps" in caplog.text


def test_nets_of_torch_see_pictures_remember_and_are_saved(tmp_path: pathlib.Path) -> None:
    """Without the picture, or without memory, no policy gets more than half of what these do."""
    torch = pytest.importorskip("torch", reason="in the extra `rl-torch`")

    def trained(env: Any, workers: int = 0, steps: int = 500, **options: Any) -> rl.Algorithm:
        return rl.train(env, steps=steps, seed=1, workers=workers, **SMALL, **options)

    algo = trained(Recall, steps=4000, lr=3e-3, use_lstm=True)
    assert np.mean([one.total for one in algo.episodes[-100:]]) > 0.7
    short = [trained(Recall, workers=1, use_lstm=True).episodes for _ in range(2)]
    assert short[0] == short[1]

    algo = trained(Sides, steps=1500, num_epochs=5)
    again = rl.Algorithm.from_checkpoint(algo.save_to_path(tmp_path / "sides"), env=Sides)
    env = Sides()
    env.reset(seed=0)
    seen, sides = zip(*[(torch.from_numpy(env.seen()), env.side) for _ in range(50)], strict=True)
    found = again.get_module().forward_inference({"obs": torch.stack(seen)})
    assert (found["actions"].numpy() == sides).mean() > 0.8
    assert found["action_dist_inputs"].shape == (50, 2)
    with algo, again:
        assert algo.train()["learners"] == again.train()["learners"]


def test_deep_q_networks_see_pictures() -> None:
    pytest.importorskip("torch", reason="in the extra `rl-torch`")
    options = {"epsilon": [[0, 1.0], [500, 0.0]], "gamma": 0, "n_step": 1, "train_batch_size": 64}
    algo = rl.train(Sides, algo="DQN", steps=1000, seed=0, **options)
    assert algo.evaluate()["env_runners"]["episode_return_mean"] > 9


@pytest.mark.parametrize("env", [Recall, Sides])
def test_what_is_remembered_is_the_same_when_it_is_learned_from(env: Any) -> None:
    """Before the first update of a batch the policy is the one that has acted, though it now sees whole sequences."""
    pytest.importorskip("torch", reason="in the extra `rl-torch`")
    config = rl.PPOConfig().environment(env).rl_module(model_config={"use_lstm": True}).debugging(seed=0)
    with config.training(lr=0.03, train_batch_size=512, minibatch_size=10_000, num_epochs=1).build_algo() as algo:
        learned = [algo.train()["learners"]["default_policy"] for _ in range(3)]
    assert [one["mean_kl_loss"] for one in learned] == pytest.approx([0, 0, 0], abs=1e-6)


def test_a_net_of_ones_own_learns_and_must_answer_two_tensors(tmp_path: pathlib.Path) -> None:
    torch = pytest.importorskip("torch", reason="in the extra `rl-torch`")

    class Net(torch.nn.Module):  # type: ignore[misc]  # torch is Any
        def __init__(self, observations: Any, actions: Any) -> None:
            super().__init__()
            self.layers = torch.nn.Linear(*observations.shape, 16), torch.nn.Linear(16, actions.n + 1)
            self.body = torch.nn.Sequential(self.layers[0], torch.nn.Tanh(), self.layers[1])

        def forward(self, seen: Any) -> Any:
            found = self.body(seen)
            return found[:, 1:], found[:, 0]

    config = config_of_corridor().rl_module(rl_module_spec=Net)
    with config.build_algo() as algo:
        assert [algo.train() for _ in range(15)][-1]["env_runners"]["episode_return_mean"] > -5
    path = algo.save_to_path(tmp_path / "own")
    with pytest.raises(ConfigError, match="rl_module_spec="):
        rl.Algorithm.from_checkpoint(path)
    again = rl.Algorithm.from_checkpoint(path, rl_module_spec=Net)
    assert again.evaluate()["env_runners"]["episode_return_mean"] == -3
    with pytest.raises(ConfigError, match=r"forward\(\) of Linear must return two tensors"):
        config.rl_module(rl_module_spec=lambda *_: torch.nn.Linear(1, 2)).build_algo()


def config_of_chase() -> rl.PPOConfig:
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
def test_agents_have_policies_of_their_own_and_some_learn(workers: int, tmp_path: pathlib.Path) -> None:
    """The hunter can catch both if it goes on to the right; whoever is caught has no more steps."""
    with config_of_chase().env_runners(num_env_runners=workers).build_algo() as algo:
        results = [algo.train() for _ in range(9)]
    told = results[-1]["env_runners"]["agent_episode_returns_mean"]
    assert list(results[-1]["learners"]) == ["hunts"]
    assert told["hunter"] > 1.8
    again = rl.Algorithm.from_checkpoint(algo.save_to_path(tmp_path / "chase"), env=Chase)
    played = again.evaluate()["env_runners"]
    assert played["agent_episode_returns_mean"] == {"hunter": 2, "first": -1, "second": -1}
    assert played["episode_len_mean"] == 4
    assert again.get_module("hunts").action(np.array([1, 4])) == 1


def test_policies_that_do_not_fit_the_agents_are_errors() -> None:
    config = rl.PPOConfig().environment(Chase)
    with pytest.raises(ConfigError, match="'hunter' and 'first' have different spaces"):
        config.build_algo()
    with pytest.raises(ConfigError, match="maps 'hunter' to the unknown policy 'a'; the policies are"):
        config.multi_agent(policies=["b"], policy_mapping_fn=lambda agent, episode: "a").build_algo()
    with pytest.raises(ConfigError, match="this one has no possible_agents"):
        config.environment(Corridor).build_algo()


def test_a_curve_and_a_film_show_what_was_learned(tmp_path: pathlib.Path) -> None:
    image = pytest.importorskip("PIL.Image", reason="in the extra `rl-show`")
    pytest.importorskip("pygame", reason="in the extra `rl-show`")
    algo = rl.train("CartPole-v1", steps=3000, seed=0)
    algo.plot(tmp_path / "curve.png")
    assert algo.record(tmp_path / "episode.gif") > 10
    with image.open(tmp_path / "curve.png") as curve, image.open(tmp_path / "episode.gif") as film:
        assert (curve.width > 500, film.n_frames > 2) == (True, True)
    assert config_of_chase().build_algo().record(tmp_path / "chase.gif") == 0, "what the hunter wins the others lose"


def test_a_search_tries_learning_rates_and_its_best_checkpoint_is_an_algorithm(tmp_path: pathlib.Path) -> None:
    rl.register_env("corridor", Corridor)
    config = config_of_corridor().environment("corridor").training(lr=tune.grid_search([1e-6, 3e-3]))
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


class Mortal(Corridor):
    def __init__(self, config: dict[str, Any]) -> None:
        super().__init__()
        self.path = pathlib.Path(config["path"])

    def step(self, action: Any) -> Any:
        if self.steps == 3 and not self.path.exists():
            self.path.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return super().step(action)


def test_a_runner_that_dies_is_made_anew_and_counted(tmp_path: pathlib.Path) -> None:
    config = config_of_corridor().environment(Mortal, env_config={"path": str(tmp_path / "dead")})
    with config.env_runners(num_env_runners=1).build_algo() as algo:
        assert algo.train()["num_runner_restarts"] == 1


def test_options_that_are_not_there_are_named() -> None:
    with pytest.raises(ConfigError, match="'entropy_coef'; did you mean 'entropy_coeff'"):
        rl.train(Corridor, entropy_coef=0.1)
    with pytest.raises(ConfigError, match="gamma must be a number between 0 and 1; got 2"):
        rl.train(Corridor, gamma=2)
    with pytest.raises(ConfigError, match="unknown environment 'CartPole-v9'"):
        rl.train("CartPole-v9")
