"""Analytic gradients match finite differences, and advantages and replay respect episode boundaries."""

from typing import Any

import numpy as np
import pytest

pytest.importorskip("threadpoolctl", reason="in the extra `rl`")

from zmesh.rl._learners.appo import APPO
from zmesh.rl._learners.distributions import Categorical, Gaussian
from zmesh.rl._learners.fragment import Fragment
from zmesh.rl._learners.networks import MLP, Parameters
from zmesh.rl._learners.policy import VALUES, Policy
from zmesh.rl._learners.ppo import PPO
from zmesh.rl._learners.replay import ReplayBuffer
from zmesh.rl._learners.sac import SquashedGaussian
from zmesh.rl.algorithm import APPOConfig, PPOConfig

pytestmark = pytest.mark.slow  # so that CI, which has the extra by then, runs it


def numerical_gradient(loss: Any, point: Any, step: float = 1e-2) -> Any:
    """Return the gradient of `loss` with respect to the array `point`, by central differences."""
    gradient = np.zeros_like(point)
    for index in np.ndindex(point.shape):
        before = point[index]
        point[index] = before + step
        above = loss()
        point[index] = before - step
        gradient[index] = (above - loss()) / (2 * step)
        point[index] = before
    return gradient


@pytest.mark.parametrize("activation", ["tanh", "relu"])
def test_mlp_gradients_match_finite_differences(activation: str) -> None:
    rng = np.random.default_rng(0)
    sizes = (3, 5, 4, 2)
    parameters = Parameters(MLP.size(sizes))
    net = MLP(sizes, parameters, activation, rng, gain=1.0)
    x, weights = rng.standard_normal((2, 7, 3)).astype(np.float32)[0], rng.standard_normal((7, 2)).astype(np.float32)
    net.forward(x)
    input_gradient = net.input_grad(weights)
    assert input_gradient == pytest.approx(
        numerical_gradient(lambda: float((net.forward(x) * weights).sum()), x), abs=2e-2
    )
    net.forward(x)
    net.backward(weights)
    expected = numerical_gradient(lambda: float((net.forward(x) * weights).sum()), parameters.values, 1e-3)
    assert parameters.gradient == pytest.approx(expected, abs=2e-2)


def test_categorical_and_gaussian_gradients_match_finite_differences() -> None:
    rng = np.random.default_rng(0)
    outputs, weights = rng.standard_normal((6, 3)).astype(np.float32), rng.standard_normal(6).astype(np.float32)
    discrete_actions = rng.integers(0, 3, 6)

    def loss(distribution: Categorical | Gaussian) -> float:
        return float(-(distribution.log_probs * weights).sum() - 0.3 * 6 * distribution.entropy)

    expected = numerical_gradient(lambda: loss(Categorical(outputs.copy(), discrete_actions)), outputs)
    assert Categorical(outputs.copy(), discrete_actions).grad(weights, 0.3) == pytest.approx(expected, abs=1e-2)

    continuous_actions, log_std, gradient = (
        rng.standard_normal((6, 3)),
        np.zeros(3, np.float32),
        np.zeros(3, np.float32),
    )
    mean_gradient = Gaussian(outputs, continuous_actions, log_std, gradient).grad(weights, 0.3)
    assert mean_gradient == pytest.approx(
        numerical_gradient(lambda: loss(Gaussian(outputs, continuous_actions, log_std, gradient)), outputs), abs=1e-2
    )
    assert gradient == pytest.approx(
        numerical_gradient(
            lambda: loss(Gaussian(outputs, continuous_actions, log_std, np.zeros(3, np.float32))), log_std
        ),
        abs=1e-2,
    )


def test_returns_stop_at_termination_and_bootstrap_at_truncation() -> None:
    options = PPOConfig().training(gamma=0.5, lambda_=1.0).to_dict() | {"observation_filter": "NoFilter"}
    learner = PPO(options, 1, 2, True, np.random.SeedSequence(0))
    for part in learner._nets.critic.layers[-1]:
        part[:] = 0
    learner._nets.critic.layers[-1][1][:] = 8  # the critic predicts 8 for every observation
    steps = 3
    all_false = np.zeros((steps, 2), bool)
    ended, terminated, real = all_false.copy(), all_false.copy(), ~all_false
    ended[0], terminated[0, 0], real[1] = True, True, False
    rewards = np.array([[1, 1], [0, 0], [2, 2]], np.float32)
    shape = (steps, 2)
    fragment = Fragment(
        np.zeros((steps + 1, 2, 1), np.float32),
        all_false.astype(int),
        np.zeros(shape),
        rewards,
        terminated,
        ended,
        real,
        memory=np.zeros((steps + 1, 2, 0)),
    )
    batch = learner._postprocess(fragment)
    assert batch.returns.tolist() == [1, 2 + 0.5 * 8, 1 + 0.5 * 8, 2 + 0.5 * 8]


def test_the_squashed_gaussian_gradient_matches_finite_differences() -> None:
    rng = np.random.default_rng(0)
    outputs, weights = rng.standard_normal((2, 5, 4)).astype(np.float32)

    def sample() -> SquashedGaussian:
        return SquashedGaussian(outputs, np.random.default_rng(1))

    def loss() -> float:
        distribution = sample()
        return float((distribution.actions * weights[:, :2]).sum() + 0.3 * distribution.log_probs.sum())

    assert sample().grad(weights[:, :2], 0.3) == pytest.approx(numerical_gradient(loss, outputs, 3e-3), abs=2e-2)


def counting_fragment(first: int, steps: int = 4, real: Any = True) -> Fragment:
    """Return steps of two environments whose observations count up from `first` and from `first + 100`."""
    observations = np.arange(first, first + steps + 1, dtype=np.float32)[:, None, None] + np.array(
        [[0], [100]], np.float32
    )
    all_false = np.zeros((steps, 2), bool)
    return Fragment(
        observations,
        observations[:-1].copy(),
        all_false,
        observations[:-1, :, 0],
        all_false,
        all_false,
        all_false | real,
        observations[..., :0],
    )


def test_replay_samples_consecutive_observations_and_skips_reset_steps() -> None:
    replay, rng = ReplayBuffer(capacity=32), np.random.default_rng(0)
    real = np.ones((4, 2), bool)
    real[2, 1] = False
    replay.add([counting_fragment(0, real=real)])
    assert not replay.has(1000)
    for first in (4, 8, 50, 54):  # the jump to 50 simulates recreated environments
        observations, actions, rewards, next_observations, _ = replay.sample(200, rng, 0.9)
        assert (
            (next_observations == observations + 1) & (actions == observations) & (rewards[:, None] == observations)
        ).all()
        assert 102 not in observations
        replay.add([counting_fragment(first)])
    assert replay.has(1000), "a full buffer counts as having enough steps"
    observations, _, _, next_observations, _ = replay.sample(500, rng, 0.9)
    assert (next_observations == observations + 1).all()
    assert set(observations[:, 0].tolist()) == {
        step + offset for step in (*range(5, 11), *range(50, 58)) for offset in (0, 100)
    }


def test_n_step_returns_stop_at_the_end_of_the_episode_or_the_buffer() -> None:
    replay = ReplayBuffer(capacity=32)
    fragment = counting_fragment(0, steps=6)
    fragment.terminated, fragment.ended, fragment.real = (
        flags.copy() for flags in (fragment.ended,) * 2 + (fragment.real,)
    )
    fragment.ended[3] = True  # the first environment terminates and the second is truncated; step 4 only resets
    fragment.terminated[3, 0], fragment.real[4] = True, False
    replay.add([fragment])
    observations, _, returns, next_observations, discounts = replay.sample(
        500, np.random.default_rng(0), gamma=0.5, n_step=3
    )
    rows = np.stack([observations[:, 0], returns, next_observations[:, 0], discounts], axis=1).tolist()
    transitions = {int(first): tuple(others) for first, *others in rows}
    assert transitions == {
        0: (0 + 0.5 * 1 + 0.25 * 2, 3, 0.125),
        1: (1 + 0.5 * 2 + 0.25 * 3, 4, 0),
        2: (2 + 0.5 * 3, 4, 0),
        3: (3, 4, 0),
        5: (5, 6, 0.5),
        100: (100 + 0.5 * 101 + 0.25 * 102, 103, 0.125),
        101: (101 + 0.5 * 102 + 0.25 * 103, 104, 0.125),
        102: (102 + 0.5 * 103, 104, 0.25),
        103: (103, 104, 0.5),
        105: (105, 106, 0.5),
    }


def test_n_step_returns_stop_before_a_non_greedy_action() -> None:
    rng = np.random.default_rng(0)
    layers = ((np.eye(3, dtype=np.float32), np.zeros(3, np.float32)),)
    q_values = np.tile(np.array([0, 1, 0], np.float32), (50, 1))
    actions, log_probs = Policy(VALUES, layers, "tanh", epsilon=1.0).sample(q_values, rng)
    assert set(actions) == {0, 1, 2}
    assert (log_probs == np.where(actions == 1, 0, -1)).all()

    replay, fragment = ReplayBuffer(capacity=32), counting_fragment(0)
    fragment.log_probs = np.zeros((4, 2), np.float32)
    fragment.log_probs[2] = -1
    replay.add([fragment])
    observations, _, returns, next_observations, discounts = replay.sample(200, rng, gamma=0.5, n_step=3)
    rows = np.stack([observations[:, 0], returns, next_observations[:, 0], discounts], axis=1)[
        observations[:, 0] < 100
    ].tolist()
    transitions = {int(first): tuple(others) for first, *others in rows}
    assert transitions == {0: (0.5, 2, 0.25), 1: (1, 2, 0.5), 2: (2 + 0.5 * 3, 4, 0.25), 3: (3, 4, 0.5)}


def test_vtrace_matches_ppo_on_policy_and_downweights_off_policy_steps() -> None:
    rng = np.random.default_rng(0)
    shape = (6, 2)
    options = APPOConfig().to_dict() | {"observation_filter": "NoFilter"}
    appo, ppo = (kind(options, 3, 2, True, np.random.SeedSequence(0)) for kind in (APPO, PPO))
    observations = rng.standard_normal((7, 2, 3)).astype(np.float32)
    all_false = np.zeros(shape, bool)
    ended = all_false.copy()
    ended[2, 0] = True
    zeros, rewards = np.zeros(shape, np.float32), rng.random(shape, np.float32)
    fragment = Fragment(
        observations, all_false.astype(int), zeros, rewards, all_false, ended, ~all_false, memory=np.zeros((7, 2, 0))
    )
    fragment.log_probs = fragment.log_probs + appo._postprocess(fragment).log_probs.reshape(2, 6).T
    on_policy, expected = appo._postprocess(fragment), ppo._postprocess(fragment)
    assert on_policy.advantages == pytest.approx(expected.advantages, abs=1e-5)
    assert on_policy.returns == pytest.approx(expected.returns, abs=1e-5)
    fragment.log_probs += np.float32(np.log(4))  # the behavior policy made these actions four times as likely
    off_policy = appo._postprocess(fragment)
    last = np.array([5, 11])  # the last step of each environment, to which no later step contributes
    assert off_policy.advantages[last] == pytest.approx(on_policy.advantages[last] / 4, abs=1e-5)


def test_prioritized_replay_samples_in_proportion_to_td_errors():
    replay, rng = ReplayBuffer(capacity=100, alpha=0.5, beta=1.0), np.random.default_rng(0)
    replay.add([counting_fragment(1, steps=20)])
    replay.report_errors(-replay.sample(2000, rng, 0.9)[0][:, 0])
    drawn = replay.sample(200_000, rng, 0.9)[0][:, 0]
    errors, counts = np.unique(drawn, return_counts=True)
    assert len(errors) == 40
    assert counts / counts.sum() == pytest.approx(errors**0.5 / (errors**0.5).sum(), rel=0.1)
    np.testing.assert_allclose(replay.weights, drawn**-0.5, rtol=1e-4)


@pytest.mark.parametrize("seed", range(20))
def test_a_buffer_restored_with_another_shape_samples_only_valid_transitions(seed):
    rng, state, added, survivors = np.random.default_rng(seed), None, set(), 0
    for first in range(1000, 20_000, 1000):
        replay = ReplayBuffer(int(rng.integers(1, 300)), alpha=rng.choice([0, 0.6]))
        replay.load(state)
        steps = int(rng.integers(3, 30))
        fragments = [
            counting_fragment(first + 200 * runner, steps, rng.random((steps, 2)) < 0.8)
            for runner in range(rng.integers(1, 4))
        ]
        replay.add(fragments)
        added.update(*(fragment.rewards[fragment.real].tolist() for fragment in fragments))
        observations, actions, rewards, next_observations, _ = replay.sample(300, rng, 0.9)
        assert len(observations) == 300
        assert ((next_observations == observations + 1) & (actions == observations)).all()
        assert set(rewards.tolist()) <= added
        survivors += (observations < first).any()
        state = replay.state()
    assert survivors > 9
