"""The gradients written out by hand are those of the losses, and what is no step is not learned from."""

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
from zmesh.rl.config import APPOConfig, PPOConfig

pytestmark = pytest.mark.slow  # so that CI, which has the extra by then, runs it


def slope_of(loss: Any, at: Any, step: float = 1e-2) -> Any:
    """Return the gradient of a function by differences."""
    found = np.zeros_like(at)
    for index in np.ndindex(at.shape):
        before = at[index]
        at[index] = before + step
        above = loss()
        at[index] = before - step
        found[index] = (above - loss()) / (2 * step)
        at[index] = before
    return found


@pytest.mark.parametrize("activation", ["tanh", "relu"])
def test_the_gradient_of_a_net_is_that_of_its_outputs(activation: str) -> None:
    rng = np.random.default_rng(0)
    sizes = (3, 5, 4, 2)
    parameters = Parameters(MLP.size(sizes))
    net = MLP(sizes, parameters, activation, rng, gain=1.0)
    x, weights = rng.standard_normal((2, 7, 3)).astype(np.float32)[0], rng.standard_normal((7, 2)).astype(np.float32)
    net.forward(x)
    by_input = net.input_grad(weights)
    assert by_input == pytest.approx(slope_of(lambda: float((net.forward(x) * weights).sum()), x), abs=2e-2)
    net.forward(x)
    net.backward(weights)
    expected = slope_of(lambda: float((net.forward(x) * weights).sum()), parameters.values, 1e-3)
    assert parameters.gradient == pytest.approx(expected, abs=2e-2)


def test_the_gradient_of_choices_and_of_numbers_is_that_of_their_probabilities() -> None:
    rng = np.random.default_rng(0)
    outputs, weights = rng.standard_normal((6, 3)).astype(np.float32), rng.standard_normal(6).astype(np.float32)
    chosen = rng.integers(0, 3, 6)

    def loss(drawn: Categorical | Gaussian) -> float:
        return float(-(drawn.log_probs * weights).sum() - 0.3 * 6 * drawn.entropy)

    expected = slope_of(lambda: loss(Categorical(outputs.copy(), chosen)), outputs)
    assert Categorical(outputs.copy(), chosen).grad(weights, 0.3) == pytest.approx(expected, abs=1e-2)

    numbers, log_std, gradient = rng.standard_normal((6, 3)), np.zeros(3, np.float32), np.zeros(3, np.float32)
    found = Gaussian(outputs, numbers, log_std, gradient).grad(weights, 0.3)
    assert found == pytest.approx(
        slope_of(lambda: loss(Gaussian(outputs, numbers, log_std, gradient)), outputs), abs=1e-2
    )
    assert gradient == pytest.approx(
        slope_of(lambda: loss(Gaussian(outputs, numbers, log_std, np.zeros(3, np.float32))), log_std), abs=1e-2
    )


def test_rewards_after_an_end_do_not_count_before_it_and_a_cut_is_bootstrapped() -> None:
    options = PPOConfig().training(gamma=0.5, lambda_=1.0).to_dict() | {"observation_filter": "NoFilter"}
    learner = PPO(options, 1, 2, True, np.random.SeedSequence(0))
    for part in learner._nets.critic.layers[-1]:
        part[:] = 0
    learner._nets.critic.layers[-1][1][:] = 8  # each observation is worth 8
    steps = 3
    none = np.zeros((steps, 2), bool)
    ended, terminated, real = none.copy(), none.copy(), ~none
    ended[0], terminated[0, 0], real[1] = True, True, False
    rewards = np.array([[1, 1], [0, 0], [2, 2]], np.float32)
    shape = (steps, 2)
    fragment = Fragment(
        np.zeros((steps + 1, 2, 1), np.float32),
        none.astype(int),
        np.zeros(shape),
        rewards,
        terminated,
        ended,
        real,
        memory=np.zeros((steps + 1, 2, 0)),
    )
    judged = learner._postprocess(fragment)
    assert judged.returns.tolist() == [1, 2 + 0.5 * 8, 1 + 0.5 * 8, 2 + 0.5 * 8]


def test_the_gradient_of_squashed_actions_is_that_of_a_loss_with_the_same_noise() -> None:
    rng = np.random.default_rng(0)
    outputs, weights = rng.standard_normal((2, 5, 4)).astype(np.float32)

    def drawn() -> SquashedGaussian:
        return SquashedGaussian(outputs, np.random.default_rng(1))

    def loss() -> float:
        one = drawn()
        return float((one.actions * weights[:, :2]).sum() + 0.3 * one.log_probs.sum())

    assert drawn().grad(weights[:, :2], 0.3) == pytest.approx(slope_of(loss, outputs, 3e-3), abs=2e-2)


def fragment_of(first: int, steps: int = 4, real: Any = True) -> Fragment:
    """Return steps of two environments whose observations count on; those of the second are 100 more."""
    seen = np.arange(first, first + steps + 1, dtype=np.float32)[:, None, None] + np.array([[0], [100]], np.float32)
    none = np.zeros((steps, 2), bool)
    return Fragment(seen, seen[:-1].copy(), none, seen[:-1, :, 0], none, none, none | real, seen[..., :0])


def test_the_past_is_drawn_with_what_came_next_and_without_steps_that_only_reset() -> None:
    replay, rng = ReplayBuffer(capacity=32), np.random.default_rng(0)
    real = np.ones((4, 2), bool)
    real[2, 1] = False
    replay.add([fragment_of(0, real=real)])
    assert not replay.has(1000)
    for first in (4, 8, 50, 54):  # after the third the environments were made anew
        now, actions, rewards, later, _ = replay.sample(200, rng, 0.9)
        assert ((later == now + 1) & (actions == now) & (rewards[:, None] == now)).all()
        assert 102 not in now
        replay.add([fragment_of(first)])
    assert replay.has(1000), "no more will fit"
    now, _, _, later, _ = replay.sample(500, rng, 0.9)
    assert (later == now + 1).all()
    assert set(now[:, 0].tolist()) == {one + more for one in (*range(5, 11), *range(50, 58)) for more in (0, 100)}


def test_rewards_of_several_steps_end_with_the_episode_and_with_what_is_known() -> None:
    replay = ReplayBuffer(capacity=32)
    fragment = fragment_of(0, steps=6)
    fragment.terminated, fragment.ended, fragment.real = (
        one.copy() for one in (fragment.ended,) * 2 + (fragment.real,)
    )
    fragment.ended[3] = True  # the first environment is over, the second is cut off; the next step only resets
    fragment.terminated[3, 0], fragment.real[4] = True, False
    replay.add([fragment])
    now, _, returns, later, counts = replay.sample(500, np.random.default_rng(0), gamma=0.5, n_step=3)
    rows = np.stack([now[:, 0], returns, later[:, 0], counts], axis=1).tolist()
    found = {int(first): tuple(others) for first, *others in rows}
    assert found == {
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


def test_rewards_of_several_steps_end_before_an_action_that_was_not_the_best() -> None:
    rng = np.random.default_rng(0)
    layers = ((np.eye(3, dtype=np.float32), np.zeros(3, np.float32)),)
    worth = np.tile(np.array([0, 1, 0], np.float32), (50, 1))
    actions, log_probs = Policy(VALUES, layers, "tanh", epsilon=1.0).sample(worth, rng)
    assert set(actions) == {0, 1, 2}
    assert (log_probs == np.where(actions == 1, 0, -1)).all()

    replay, fragment = ReplayBuffer(capacity=32), fragment_of(0)
    fragment.log_probs = np.zeros((4, 2), np.float32)
    fragment.log_probs[2] = -1
    replay.add([fragment])
    now, _, returns, later, counts = replay.sample(200, rng, gamma=0.5, n_step=3)
    rows = np.stack([now[:, 0], returns, later[:, 0], counts], axis=1)[now[:, 0] < 100].tolist()
    found = {int(first): tuple(others) for first, *others in rows}
    assert found == {0: (0.5, 2, 0.25), 1: (1, 2, 0.5), 2: (2 + 0.5 * 3, 4, 0.25), 3: (3, 4, 0.5)}


def test_steps_of_the_present_policy_are_judged_as_by_ppo_and_unlikely_ones_count_less() -> None:
    rng = np.random.default_rng(0)
    shape = (6, 2)
    options = APPOConfig().to_dict() | {"observation_filter": "NoFilter"}
    ours, ppo = (kind(options, 3, 2, True, np.random.SeedSequence(0)) for kind in (APPO, PPO))
    seen = rng.standard_normal((7, 2, 3)).astype(np.float32)
    none = np.zeros(shape, bool)
    ended = none.copy()
    ended[2, 0] = True
    zeros, rewards = np.zeros(shape, np.float32), rng.random(shape, np.float32)
    fragment = Fragment(seen, none.astype(int), zeros, rewards, none, ended, ~none, memory=np.zeros((7, 2, 0)))
    fragment.log_probs = fragment.log_probs + ours._postprocess(fragment).log_probs.reshape(2, 6).T
    now, expected = ours._postprocess(fragment), ppo._postprocess(fragment)
    assert now.advantages == pytest.approx(expected.advantages, abs=1e-5)
    assert now.returns == pytest.approx(expected.returns, abs=1e-5)
    fragment.log_probs += np.float32(np.log(4))  # the policy that acted took them four times as often
    later = ours._postprocess(fragment)
    last = np.array([5, 11])  # rows of the last step: nothing comes after them
    assert later.advantages[last] == pytest.approx(now.advantages[last] / 4, abs=1e-5)


def test_steps_are_replayed_in_proportion_to_their_errors():
    replay, rng = ReplayBuffer(capacity=100, alpha=0.5, beta=1.0), np.random.default_rng(0)
    replay.add([fragment_of(1, steps=20)])
    replay.report_errors(-replay.sample(2000, rng, 0.9)[0][:, 0])
    drawn = replay.sample(200_000, rng, 0.9)[0][:, 0]
    errors, counts = np.unique(drawn, return_counts=True)
    assert len(errors) == 40
    assert counts / counts.sum() == pytest.approx(errors**0.5 / (errors**0.5).sum(), rel=0.1)
    np.testing.assert_allclose(replay.weights, drawn**-0.5, rtol=1e-4)


@pytest.mark.parametrize("seed", range(20))
def test_a_buffer_that_is_restored_with_another_shape_returns_only_real_steps(seed):
    rng, state, added, survivors = np.random.default_rng(seed), None, set(), 0
    for first in range(1000, 20_000, 1000):
        replay = ReplayBuffer(int(rng.integers(1, 300)), alpha=rng.choice([0, 0.6]))
        replay.load(state)
        steps = int(rng.integers(3, 30))
        fragments = [
            fragment_of(first + 200 * runner, steps, rng.random((steps, 2)) < 0.8)
            for runner in range(rng.integers(1, 4))
        ]
        replay.add(fragments)
        added.update(*(fragment.rewards[fragment.real].tolist() for fragment in fragments))
        now, actions, rewards, later, _ = replay.sample(300, rng, 0.9)
        assert len(now) == 300
        assert ((later == now + 1) & (actions == now)).all()
        assert set(rewards.tolist()) <= added
        survivors += (now < first).any()
        state = replay.state()
    assert survivors > 9
