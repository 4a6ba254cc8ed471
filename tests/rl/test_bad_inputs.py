"""Faulty environments and diverging runs raise errors that give the location and a remedy."""

import logging
import os
import pathlib
import sys
from typing import Any

import numpy as np
import pytest

pytest.importorskip("gymnasium", reason="in the extra `rl`")

import gymnasium
from gymnasium import spaces

import zmesh
from tests.rl.environments import Corridor
from zmesh import rl
from zmesh.exceptions import ActorDiedError, ConfigError, GetTimeoutError

pytestmark = pytest.mark.slow
SMALL = {"train_batch_size": 64, "minibatch_size": 64, "seed": 0}


class Corrupting(Corridor):
    """Passes the result of its third step through the function `config["corrupt"]`."""

    def __init__(self, config: dict[str, Any]) -> None:
        super().__init__()
        self.corrupt = config["corrupt"]

    def step(self, action: Any) -> Any:
        result = super().step(0)
        return self.corrupt(result) if self.steps == 3 else result


@pytest.mark.parametrize(
    ("corrupt", "text"),
    [
        (lambda result: (np.array([np.inf], np.float32), *result[1:]), r"step 2\): observation is inf"),
        (lambda result: (np.zeros(3), *result[1:]), r"observation has shape \(3,\), but the space has shape \(1,\)"),
    ],
)
def test_an_invalid_observation_is_reported_with_its_env_and_step(corrupt: Any, text: str) -> None:
    with pytest.raises(rl.EnvError, match=rf"Corrupting \(env 0, .*{text}"):
        rl.train(Corrupting, env_config={"corrupt": corrupt}, **SMALL)


class OutOfBounds(Corridor):
    def observe(self) -> Any:
        return np.array([7], np.float32)


class OldStep(Corridor):
    def step(self, action: Any) -> Any:
        return super().step(action)[:4]


class OldReset(Corridor):
    def reset(self) -> Any:  # type: ignore[override]
        return super().reset()[0]


class ManyChoices(Corridor):
    action_space = spaces.MultiDiscrete([100, 100])


class AnyLength(Corridor):
    observation_space = spaces.Sequence(spaces.Discrete(2))


@pytest.mark.parametrize(
    ("env", "error", "text"),
    [
        (OutOfBounds, rl.EnvError, r"observation\[0\] is 7.0, outside the space's range of 0.0 to 4.0"),
        (OldStep, rl.EnvError, "return observation, reward, terminated, truncated, info"),
        (OldReset, rl.EnvError, "def reset.self, .*, seed=None, options=None"),
        (ManyChoices, ConfigError, "10,000 combinations"),
        (AnyLength, ConfigError, "must have a fixed size"),
        (lambda: Corridor, ConfigError, "returned the class Corridor"),
    ],
)
def test_an_unsupported_environment_is_rejected_with_advice(env: Any, error: Any, text: str) -> None:
    with pytest.raises(error, match=text):
        rl.train(env, **SMALL)


@pytest.mark.expects_warnings("rl.non_finite_loss")
def test_non_finite_losses_are_skipped_and_then_raise_diverged_error(caplog: pytest.LogCaptureFixture) -> None:
    class HugeRewards(Corridor):
        def step(self, action: Any) -> Any:
            observation, _, *others = super().step(action)
            return observation, 3e38, *others

    caplog.set_level(logging.WARNING, "zmesh.rl")
    with rl.PPOConfig().environment(HugeRewards).set(**SMALL).build_algo() as algo:
        before = algo.get_module().forward_inference({"obs": np.zeros((1, 1))})["action_dist_inputs"]
        with np.errstate(all="ignore"):
            algo.train()
            algo.train()
            with pytest.raises(rl.DivergedError, match=r"lr=0.001.*save_to_path"):
                algo.train()
        after = algo.get_module().forward_inference({"obs": np.zeros((1, 1))})["action_dist_inputs"]
    assert (before == after).all()
    assert len(caplog.records) == 1


class PopsConfig(Corridor):
    """Pops its options from the config, and raises in `close` once it has been stepped."""

    def __init__(self, config: dict[str, Any]) -> None:
        super().__init__({"length": config.pop("length")})

    def close(self) -> None:
        assert not self.steps, "the window is gone"


@pytest.mark.expects_warnings("rl.close_failed")
def test_an_environment_may_modify_its_config_and_fail_to_close(
    caplog: pytest.LogCaptureFixture,
) -> None:
    env_config = {"length": 2}
    assert len(rl.train(PopsConfig, env_config=env_config, steps=64, **SMALL).episodes) > 0
    assert env_config == {"length": 2}
    assert "close() of PopsConfig failed" in caplog.text


class Fragile(Corridor):
    """Raises once for each file in a directory."""

    def __init__(self, config: dict[str, Any]) -> None:
        super().__init__()
        self.files = pathlib.Path(config["files"])

    def step(self, action: Any) -> Any:
        for file in self.files.iterdir():
            file.unlink()
            raise RuntimeError("the motor is jammed")
        return super().step(action)


@pytest.mark.expects_warnings("rl.restart")
def test_failed_environments_are_recreated_if_configured(tmp_path: pathlib.Path) -> None:
    (tmp_path / "once").touch()
    config = rl.PPOConfig().environment(Fragile, env_config={"files": tmp_path}).set(**SMALL)
    with config.fault_tolerance(restart_failed_env_runners=True).build_algo() as algo:
        assert algo.train()["num_runner_restarts"] == 1


class Exiting(Corridor):
    def step(self, action: Any) -> Any:
        print("the licence has expired", file=sys.stderr, flush=True)
        os._exit(3)


class Stuck(Corridor):
    def step(self, action: Any) -> Any:
        import time

        time.sleep(1000)


@pytest.mark.expects_warnings("rl.close_failed", "rl.restart")
def test_runner_actors_get_registered_ids_and_report_crashes_and_timeouts() -> None:
    with zmesh.init("local", num_cpus=1, log_to_driver=False):
        # This ID is registered only in the driver.
        gymnasium.register("OnlyHere-v0", entry_point=lambda: Corridor())
        assert len(rl.train("OnlyHere-v0", steps=64, workers=1, **SMALL).episodes) > 0
        with pytest.raises(ActorDiedError, match="the licence has expired"):
            rl.train(Exiting, workers=1, **SMALL)
        with pytest.raises(GetTimeoutError):
            rl.train(Stuck, workers=1, sample_timeout_s=0.5, **SMALL)


def test_a_checkpoint_url_is_rejected_without_showing_its_credentials():
    with pytest.raises(ConfigError, match=r"local directory; got s3://\*\*\*@bucket"):
        rl.RLModule.from_checkpoint("s3://key:secret@bucket/run")
