"""What is wrong with an environment, or with a training, is said in words that name the place and what to do."""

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


class Odd(Corridor):
    """Does what its config says in the third step, and as it should in the others."""

    def __init__(self, config: dict[str, Any]) -> None:
        super().__init__()
        self.answer = config["answer"]

    def step(self, action: Any) -> Any:
        found = super().step(0)
        return self.answer(found) if self.steps == 3 else found


@pytest.mark.parametrize(
    ("answer", "text"),
    [
        (lambda found: (np.array([np.inf], np.float32), *found[1:]), r"step 2\): observation is inf"),
        (lambda found: (np.zeros(3), *found[1:]), r"observation has shape \(3,\), but the space has shape \(1,\)"),
    ],
)
def test_a_wrong_observation_names_its_place(answer: Any, text: str) -> None:
    with pytest.raises(rl.EnvError, match=rf"Odd \(env 0, .*{text}"):
        rl.train(Odd, env_config={"answer": answer}, **SMALL)


class Far(Corridor):
    def seen(self) -> Any:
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
        (Far, rl.EnvError, r"observation\[0\] is 7.0, outside the space's range of 0.0 to 4.0"),
        (OldStep, rl.EnvError, "return observation, reward, terminated, truncated, info"),
        (OldReset, rl.EnvError, "def reset.self, .*, seed=None, options=None"),
        (ManyChoices, ConfigError, "10,000 combinations"),
        (AnyLength, ConfigError, "must have a fixed size"),
        (lambda: Corridor, ConfigError, "returned the class Corridor"),
    ],
)
def test_an_environment_of_another_kind_is_refused_with_what_to_change(env: Any, error: Any, text: str) -> None:
    with pytest.raises(error, match=text):
        rl.train(env, **SMALL)


def test_a_loss_that_is_not_finite_is_left_out_and_in_the_end_an_error(caplog: pytest.LogCaptureFixture) -> None:
    class Rich(Corridor):
        def step(self, action: Any) -> Any:
            observation, _, *others = super().step(action)
            return observation, 3e38, *others

    caplog.set_level(logging.WARNING, "zmesh.rl")
    with rl.PPOConfig().environment(Rich).set(**SMALL).build_algo() as algo:
        before = algo.get_module().forward_inference({"obs": np.zeros((1, 1))})["action_dist_inputs"]
        with np.errstate(all="ignore"):
            algo.train()
            algo.train()
            with pytest.raises(rl.DivergedError, match=r"lr=0.001.*save_to_path"):
                algo.train()
        after = algo.get_module().forward_inference({"obs": np.zeros((1, 1))})["action_dist_inputs"]
    assert (before == after).all()
    assert len(caplog.records) == 3


class Greedy(Corridor):
    """Takes its options out of the config, and cannot be closed after it was used."""

    def __init__(self, config: dict[str, Any]) -> None:
        super().__init__({"length": config.pop("length")})

    def close(self) -> None:
        assert not self.steps, "the window is gone"


def test_what_environments_do_to_their_config_or_when_they_close_loses_nothing(
    caplog: pytest.LogCaptureFixture,
) -> None:
    given = {"length": 2}
    assert len(rl.train(Greedy, env_config=given, steps=64, **SMALL).episodes) > 0
    assert given == {"length": 2}
    assert "close() of Greedy failed" in caplog.text


class Fragile(Corridor):
    """Fails as often as there are files to remove."""

    def __init__(self, config: dict[str, Any]) -> None:
        super().__init__()
        self.files = pathlib.Path(config["files"])

    def step(self, action: Any) -> Any:
        for file in self.files.iterdir():
            file.unlink()
            raise RuntimeError("the motor is jammed")
        return super().step(action)


def test_environments_that_fail_are_made_anew_if_the_config_says_so(tmp_path: pathlib.Path) -> None:
    (tmp_path / "once").touch()
    config = rl.PPOConfig().environment(Fragile, env_config={"files": tmp_path}).set(**SMALL)
    with config.fault_tolerance(restart_failed_env_runners=True).build_algo() as algo:
        assert algo.train()["num_runner_restarts"] == 1


class Deadly(Corridor):
    def step(self, action: Any) -> Any:
        print("the licence has expired", file=sys.stderr, flush=True)
        os._exit(3)


class Stuck(Corridor):
    def step(self, action: Any) -> Any:
        import time

        time.sleep(1000)


def test_actors(tmp_path: pathlib.Path) -> None:
    with zmesh.init("local", num_cpus=1, log_to_driver=False):
        # An id that only this program knows.
        gymnasium.register("OnlyHere-v0", entry_point=lambda: Corridor())
        assert len(rl.train("OnlyHere-v0", steps=64, workers=1, **SMALL).episodes) > 0
        with pytest.raises(ActorDiedError, match="the licence has expired"):
            rl.train(Deadly, workers=1, **SMALL)
        with pytest.raises(GetTimeoutError):
            rl.train(Stuck, workers=1, sample_timeout_s=0.5, **SMALL)


def test_a_checkpoint_url_is_not_taken_for_a_local_path():
    with pytest.raises(ConfigError, match=r"local directory; got s3://\*\*\*@bucket"):
        rl.RLModule.from_checkpoint("s3://key:secret@bucket/run")
