"""A typed RL program. It is checked, not run; each `type: ignore` marks misuse that must be caught."""

from typing import assert_type

from zmesh import rl, tune

config = rl.PPOConfig().environment("CartPole-v1").env_runners(num_env_runners=2).training(lr=[[0, 1e-3], [100, 0]])
assert_type(config.training(gamma=tune.uniform(0.9, 1), num_epochs=tune.grid_search([1, 2])), rl.PPOConfig)
with config.build_algo() as algo:
    assert_type(rl.Algorithm.from_checkpoint(algo.save_to_path()).get_module(), rl.RLModule)
assert_type(rl.train("CartPole-v1", "DQN", steps=1000, n_step=2), rl.Algorithm)

config.training(learning_rate=0.1)  # type: ignore[call-arg]
config.training(num_epochs=1.5)  # type: ignore[arg-type]
rl.train("CartPole-v1", "A3C")  # type: ignore[arg-type]
rl.train(3)  # type: ignore[arg-type]
