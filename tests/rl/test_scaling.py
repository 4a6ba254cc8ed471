"""Learner and runner actors. The mesh has two GPUs of the fake driver."""

import json
import os
import signal
import time

import numpy as np
import pytest

pytest.importorskip("gymnasium", reason="in the extra `rl`")
pytest.importorskip("torch", reason="in the extra `rl-torch`")

import zmesh
from tests import fake_gpu_driver
from tests.rl.environments import Drift
from tests.rl.small import ALGORITHMS, TWO_POLICIES, outputs, random_features, small_config
from tests.until import until
from zmesh import rl, tune
from zmesh.exceptions import ActorDiedError, ConfigError, GetTimeoutError, PlacementGroupUnschedulableError

pytestmark = pytest.mark.slow
PRIORITIZED = {"replay_buffer_config": {"alpha": 0.6, "capacity": 800}, "training_intensity": 0.2}


@pytest.fixture(scope="module", autouse=True)
def mesh(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("CUDA_VISIBLE_DEVICES", "GPU-aa,GPU-bb")
        patch.setenv("FAKE_DEV", str(tmp_path_factory.mktemp("dev")))
        with zmesh.init("local", num_cpus=3):
            yield


def trained(config, iterations=1, start=None):
    with config.build_algo() as algo:
        if start:
            algo.restore_from_path(start)
        results = [algo.train() for _ in range(iterations)]
    return outputs(algo), results[-1]


@pytest.mark.parametrize(
    ("algo", "count", "options"),
    [
        ("PPO", 1, {}),
        ("PPO", 2, {"env_config": {"continuous": True}, "entropy_coeff": 0.1, "num_env_runners": 2}),
        ("PPO", 3, {"use_lstm": True, "minibatch_size": 12}),  # some learners get no sequence
        ("APPO", 2, {"env_config": {"masked": True}, **TWO_POLICIES}),
        ("IMPALA", 2, {"vf_share_layers": True, "env_config": {"continuous": True}}),
        ("DQN", 2, PRIORITIZED | TWO_POLICIES),
        ("SAC", 2, PRIORITIZED),
    ],
)
def test_several_learners_make_the_same_update_as_one(algo, count, options):
    config = small_config(algo, **options)
    expected, single_result = trained(config)
    assert np.abs(expected - outputs(config.build_algo())).max() > 1e-3
    actual, group_result = trained(config.learners(num_learners=count))
    np.testing.assert_allclose(actual, expected, atol=1e-5)
    for name, metrics in single_result["learners"].items():
        assert group_result["learners"][name] == pytest.approx(metrics, rel=1e-3, abs=1e-5)


@pytest.mark.expects_warnings("rl.unused_gpu")
def test_the_torch_networks_that_sac_uses_on_a_gpu_match_the_numpy_ones():
    config = small_config("SAC", training_intensity=0.1)
    expected, _ = trained(config)
    actual, _ = trained(config.learners(num_learners=2, num_gpus_per_learner=0.5))
    np.testing.assert_allclose(actual, expected, atol=1e-4)


def hooked_module(on_forward):
    """Return an `rl_module_spec` that calls a function with the number of rows of each pass in a learner actor."""

    def hook(module, inputs):
        if "RANK" in os.environ and len(inputs[0]) > 2:
            on_forward(len(inputs[0]))

    def create(*spaces):
        module = random_features(*spaces)
        module.register_forward_pre_hook(hook)
        return module

    return create


@pytest.mark.parametrize(("algo", "rank", "options"), [("PPO", "1", {}), ("DQN", "0", PRIORITIZED)])
@pytest.mark.expects_warnings("rl.restart")
def test_a_learner_that_is_killed_during_an_update_loses_nothing(algo, rank, options, tmp_path):
    def die_once(rows):
        if os.environ["RANK"] == rank:
            with (tmp_path / "passes").open("a") as file:
                file.write(".")
            if (tmp_path / "passes").stat().st_size == 10:
                os.kill(os.getpid(), signal.SIGKILL)

    config = small_config(algo, rl_module_spec=hooked_module(die_once), num_learners=2, **options)
    start = config.build_algo().save_to_path(tmp_path / "start")
    (actual, killed), (expected, undisturbed) = (trained(config, 2, start) for _ in range(2))
    assert (killed["num_learner_restarts"], undisturbed["num_learner_restarts"]) == (1, 0)
    assert (actual == expected).all()


@pytest.mark.expects_warnings("rl.restart")
def test_errors_of_learners_are_raised_and_release_their_resources():
    with pytest.raises(ZeroDivisionError):
        trained(
            small_config("PPO", rl_module_spec=hooked_module(lambda rows: 1 / int(os.environ["RANK"])), num_learners=2)
        )
    with pytest.raises(ActorDiedError):
        trained(small_config("PPO", rl_module_spec=hooked_module(lambda rows: os._exit(1)), num_learners=1))
    with pytest.raises(PlacementGroupUnschedulableError, match="cannot fit num_learners=3"):
        trained(small_config("PPO", num_learners=3, num_gpus_per_learner=1))
    small_config("PPO", num_learners=1, num_cpus_per_learner=1).build_algo().train()  # dropped without stop()
    until(lambda: zmesh.available_resources().get("CPU") == 3)


@pytest.mark.parametrize(("name", "rows"), [("train_batch_size", 10), ("train_batch_size_per_learner", 20)])
@pytest.mark.expects_warnings("rl.unused_gpu")
def test_learners_get_their_own_gpus_and_their_share_of_the_batch(name, rows, tmp_path):
    def record(count):
        device = fake_gpu_driver.devices()[int(os.environ["LOCAL_RANK"])]
        resources = zmesh.get_runtime_context().get_assigned_resources()
        (tmp_path / device).write_text(json.dumps([count, zmesh.get_gpu_ids(), resources]))

    config = small_config("DQN", rl_module_spec=hooked_module(record), training_intensity=0.1, **{name: 20})
    trained(config.learners(num_learners=2, num_cpus_per_learner=0.5, num_gpus_per_learner=1))
    for device in ("GPU-aa", "GPU-bb"):
        assert json.loads((tmp_path / device).read_text()) == [rows, [device], {"CPU": 0.5, "GPU": 1}]


@pytest.mark.expects_warnings("rl.unused_gpu")
def test_a_trial_reserves_what_its_learners_need(tmp_path):
    assert rl.PPOConfig.algo_class.default_resource_request({"num_gpus_per_learner": 1}) == {"cpu": 1, "gpu": 1}
    config = small_config("PPO", num_learners=2, num_cpus_per_learner=0.5, num_gpus_per_learner=1, num_env_runners=1)
    run = tune.RunConfig(storage_path=tmp_path, stop={"training_iteration": 1})
    (result,) = tune.Tuner("PPO", param_space=config, run_config=run).fit()
    assert result.error is None
    assert result.metrics["num_env_steps_sampled_lifetime"] <= 50


@pytest.mark.parametrize("algo", ALGORITHMS)
def test_agents_take_turns_in_runner_actors(algo):
    _, result = trained(small_config(algo, num_env_runners=2, **TWO_POLICIES))
    assert all(np.isfinite(result["learners"][name]["total_loss"]) for name in "ab")


class Closing(Drift):
    def close(self):
        config = self.config
        if config.worker_index:
            path = config["folder"] / f"{config.worker_index}-of-{config.num_workers}-env-{config.vector_index}"
            path.write_text(json.dumps(zmesh.get_runtime_context().get_assigned_resources()))


def test_runners_have_indices_and_resources_and_close_their_environments(tmp_path):
    config = small_config("PPO", Closing, {"folder": tmp_path})
    config.env_runners(num_env_runners=2, num_cpus_per_env_runner=0.5, num_gpus_per_env_runner=0.25)
    trained(config.evaluation(evaluation_interval=1, evaluation_num_env_runners=1, evaluation_duration=1))
    expected = {f"{worker}-of-2-env-{env}": {"CPU": 0.5, "GPU": 0.25} for worker in (1, 2) for env in (0, 1)}
    actual = {path.name: json.loads(path.read_text()) for path in tmp_path.iterdir()}
    assert actual == expected | {"1-of-1-env-0": {"GPU": 0.25}}


def test_a_vector_environment_closes_its_environments(tmp_path):
    envs = rl.VecEnv(Closing, num_envs=2, num_workers=2, env_config={"folder": tmp_path})
    envs.reset()
    envs.close()
    assert sorted(os.listdir(tmp_path)) == ["1-of-2-env-0", "2-of-2-env-0"]


def test_parallel_evaluation_uses_the_previous_policy():
    config = small_config("PPO", evaluation_interval=1, evaluation_num_env_runners=1)
    with config.build_algo() as algo:
        before = algo.evaluate()
        assert algo.train()["evaluation"] != before
    assert trained(config.evaluation(evaluation_parallel_to_training=True))[1]["evaluation"] == before


class Gated(Drift):
    def step(self, action):
        while self.config.worker_index == 2 and not self.config["gate"].exists():
            time.sleep(0.05)
        return super().step(action)


@pytest.mark.expects_warnings("rl.close_failed")
def test_one_stuck_runner_times_out_while_the_others_deliver(tmp_path):
    config = small_config("APPO", Gated, {"gate": tmp_path / "gate"}, num_env_runners=2, sample_timeout_s=2)
    with config.build_algo() as algo, pytest.raises(GetTimeoutError):
        until(lambda: not algo.train())


@pytest.mark.parametrize("max_lag", [1, 10**9])
def test_stale_samples_are_dropped(max_lag, tmp_path):
    def record(env_runner, metrics_logger):
        metrics_logger.log_value("runner", env_runner.worker_index, reduce="max")

    config = small_config("APPO", Gated, {"gate": tmp_path / "gate"}, num_env_runners=2, max_lag=max_lag)
    with config.callbacks(on_episode_step=record).build_algo() as algo:
        for _ in range(6):
            algo.train()
        (tmp_path / "gate").touch()
        until(lambda: algo.train()["env_runners"]["runner"] == 2)
        assert bool(algo.train()["num_env_steps_dropped_lifetime"]) == (max_lag == 1)


@pytest.mark.parametrize("cpus", ["auto", 1])
def test_a_trial_with_one_learner_needs_no_further_cpu(cpus, tmp_path):
    config = small_config("PPO", num_learners=1, num_cpus_per_learner=cpus, num_env_runners=2)
    run = tune.RunConfig(storage_path=tmp_path, stop={"training_iteration": 1})
    (result,) = tune.Tuner("PPO", param_space=config, run_config=run).fit()
    assert result.error is None


def test_a_task_that_holds_the_gpus_learns_in_its_own_process():
    config = small_config("PPO", num_learners=1, num_gpus_per_learner=1)
    with pytest.raises(ConfigError, match="torch cannot find a GPU"):  # torch does not see the fake GPUs
        zmesh.get(zmesh.remote(num_gpus=2)(lambda: config.build_algo().train()).remote(), timeout=120)
