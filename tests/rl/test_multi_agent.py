"""Turns, rewards between turns, and policies that are chosen per episode."""

import itertools
import random

import numpy as np
import pytest

pytest.importorskip("gymnasium", reason="in the extra `rl`")

from gymnasium import spaces

from tests.rl.small import TWO_POLICIES, small_config, untimed
from zmesh import rl
from zmesh.exceptions import ConfigError
from zmesh.rl._learners.ppo import PPO


class RandomTurns(rl.MultiAgentEnv):
    """Observes, rewards, removes and respawns random agents, and records the transitions that learners should get.

    Each observation is a new serial number, in an array that is reused.
    """

    possible_agents = ("a", "b", "c")
    observation_space = spaces.Box(0, np.inf, (1,))
    action_space = spaces.Discrete(3)

    def __init__(self, serials, complete, totals):
        super().__init__()
        self.serials, self.complete, self.totals = serials, complete, totals
        self.arrays = {agent: np.zeros(1, np.float32) for agent in self.possible_agents}

    def random_agents(self, probability):
        return [agent for agent in self.possible_agents if self.np_random.random() < probability]

    def observe(self):
        self.seen = {agent: next(self.serials) for agent in self.random_agents(0.5)}
        for agent, serial in self.seen.items():
            self.arrays[agent][0] = serial
        return {agent: self.arrays[agent] for agent in self.seen}

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.open, self.finished, self.total = {}, set(), 0
        return self.observe(), {}

    def step(self, actions):
        assert actions.keys() == self.seen.keys() - self.finished
        self.open |= {agent: [self.seen[agent], action, 0] for agent, action in actions.items()}
        rewards = {
            agent: int(self.np_random.integers(9)) for agent in self.random_agents(0.5) if agent not in self.finished
        }
        self.total += sum(rewards.values())
        observations, leaving, end = self.observe(), self.random_agents(0.1), self.np_random.random()
        self.finished = self.finished - self.seen.keys() | set(leaving)
        for agent, step in list(self.open.items()):
            step[2] += rewards.get(agent, 0)
            if agent in self.seen or agent in leaving or end < 0.1:
                self.complete.append(
                    (*self.open.pop(agent), self.seen.get(agent, step[0]), agent in leaving or end < 0.05)
                )
        if end < 0.1 or len(self.finished) == 3:
            self.totals.append(self.total)
        terminated = dict.fromkeys(leaving, True) | {"__all__": end < 0.05}
        return observations, rewards, terminated, {"__all__": 0.05 <= end < 0.1}, {}


@pytest.mark.parametrize("seed", range(10))
def test_learners_get_each_action_once_with_the_rewards_up_to_the_next_turn(seed, monkeypatch):
    learned, complete, totals, mapped, learn = [], [], [], [], PPO.learn

    def spy(self, fragments, steps):
        for part in fragments:
            seen = part.observations[..., 0]
            columns = seen[:-1], part.actions, part.rewards, seen[1:], part.terminated
            learned.extend(zip(*(column[part.real].tolist() for column in columns), strict=True))
        return learn(self, fragments, steps)

    def mapping(agent, episode):
        mapped.append((agent, episode.id_))
        return random.choice("xy")

    monkeypatch.setattr(PPO, "learn", spy)
    env_config = {"serials": itertools.count(), "complete": complete, "totals": totals}
    options = {"train_batch_size": 1 + seed**2, "num_envs_per_env_runner": 1 + seed % 3, "num_epochs": 1}
    options |= {"policies": {"x", "y"}, "policy_mapping_fn": mapping}
    algo = rl.train(RandomTurns, steps=200, seed=seed, env_config=env_config, **options)
    assert len(complete) > 50
    assert sorted(learned) == sorted(complete)
    assert [episode.total for episode in algo.episodes] == totals
    assert len(set(mapped)) == len(mapped)


def test_a_varying_policy_mapping_must_be_passed_again_to_resume_training(tmp_path):
    def mapping(agent, episode):
        return random.choice("ab") if agent else "a"

    with small_config("PPO", **TWO_POLICIES | {"policy_mapping_fn": mapping}).build_algo() as algo:
        assert algo.train()["env_runners"]["module_episode_returns_mean"].keys() == {"a", "b"}
    loaded = rl.Algorithm.from_checkpoint(algo.save_to_path(tmp_path))
    loaded = rl.Algorithm.from_checkpoint(loaded.save_to_path(tmp_path))
    assert loaded.get_module("b")
    for method in (loaded.train, loaded.evaluate):
        with pytest.raises(ConfigError, match=r"from_checkpoint\(path, policy_mapping_fn="):
            method()
    assert untimed(rl.Algorithm.from_checkpoint(tmp_path, policy_mapping_fn=mapping).train()) == untimed(algo.train())


class Repeating(rl.MultiAgentEnv):
    def __init__(self, result):
        self.result = result
        self.observation_spaces = self.action_spaces = dict.fromkeys("ab", spaces.Discrete(2))

    def reset(self, *, seed=None, options=None):
        return {"a": 0, "b": 0}, {}

    def step(self, actions):
        return *self.result, {}, {}


@pytest.mark.parametrize(
    ("result", "text"),
    [
        (({}, {}, {"a": True}), "no unfinished agent has received an observation"),
        (({"a": 0}, {"b": np.nan}, {}), "reward for 'b' is nan"),
        (({"a": 0}, {"b": None}, {}), "reward for 'b' must be a number"),
        (({"a": 0}, {}, False), "must be dicts keyed by agent"),
    ],
)
def test_an_invalid_step_is_an_error(result, text):
    with pytest.raises(rl.EnvError, match=text):
        rl.train(Repeating(result), steps=20_000, num_envs_per_env_runner=1)


def test_a_reward_for_an_unknown_agent_is_an_error():
    with pytest.raises(rl.EnvError, match="a reward for 'team'"):
        rl.train(Repeating(({}, {"a": 1, "team": 5}, {"__all__": True})), steps=64, train_batch_size=32)


@pytest.mark.expects_warnings("rl.late_reward")
def test_a_reward_for_a_finished_agent_causes_a_warning(caplog):
    rl.train(Repeating(({"a": 0}, {"b": 1}, {"b": True})), steps=64, train_batch_size=32)
    assert "'b' received a reward after it had finished" in caplog.text


def test_a_callback_can_choose_the_policies_of_a_wrapped_pettingzoo_game():
    tictactoe = pytest.importorskip("pettingzoo.classic.tictactoe.tictactoe", reason="in the extra `libraries`")

    def choose(episode):
        episode.custom_data["x"] = random.choice(["player_1", "player_2"])

    def mapping(agent, episode):
        return "x" if agent == episode.custom_data["x"] else "y"

    options = {"policies": ["x", "y"], "policy_mapping_fn": mapping, "on_episode_start": choose}
    algo = rl.train(tictactoe.env, steps=1, train_batch_size=64, num_envs_per_env_runner=1, **options)
    assert {episode.total for episode in algo.episodes} == {0}, "an illegal move would cost 1"
    assert all(5 <= episode.length <= 9 for episode in algo.episodes)


@pytest.mark.expects_warnings("rl.ignored_option")
def test_policies_to_train_with_a_single_agent_causes_a_warning(caplog):
    small_config("PPO", policies_to_train=[]).build_algo()
    assert "policies_to_train has no effect" in caplog.text
