"""Learn PettingZoo's tic-tac-toe by self-play, and then play against a random player.

Shows: turns, an opponent chosen per episode, action masks, prioritized replay, custom metrics and
`env_config.worker_index`. Needs the `rl` and `rl-show` extras, and pettingzoo.
"""

import argparse
import random
from collections import Counter
from typing import Any

import numpy as np
from pettingzoo.classic.tictactoe import tictactoe

from zmesh import rl

PLAYERS = ("player_1", "player_2")


def make_env(config: Any) -> Any:
    """Create a game. Its observations contain an `action_mask`, which policies obey."""
    if config.worker_index and config.vector_index == 0:
        print(f"runner {config.worker_index} of {config.num_workers} is playing")
    return tictactoe.raw_env(screen_height=30)


def choose_policy(agent: str, episode: Any) -> str:
    """Give "main" a random side, and let it play against itself or against a policy that never learns."""
    rng = random.Random(episode.id_)  # both agents get the same draws
    side, opponent = rng.choice(PLAYERS), rng.choice(["main", "novice", "novice"])
    return "main" if agent == side else opponent


class Referee(rl.RLlibCallback):
    """Counts illegal moves and draws in the env runners."""

    def on_episode_step(self, *, episode: Any, metrics_logger: Any) -> None:
        """Compare the last move with the mask that preceded it."""
        for agent, action in episode.get_actions(-1).items():
            mask = episode.get_observations(-2)[agent]["action_mask"]
            metrics_logger.log_value("illegal_moves", not mask[action], reduce="lifetime_sum")

    def on_episode_end(self, *, episode: Any, metrics_logger: Any) -> None:
        """Record whether the game was a draw."""
        metrics_logger.log_value("draws", not any(episode.get_rewards(-1).values()), window=500)


def play_random(module: rl.RLModule, games: int, rng: np.random.Generator) -> Counter[str]:
    """Play each side in half of the games, and count the outcomes."""
    env, outcomes = tictactoe.raw_env(screen_height=30), Counter[str]()
    for game in range(games):
        env.reset()
        side = PLAYERS[game % 2]
        while not env.terminations[side]:
            observation = env.observe(env.agent_selection)
            legal = np.flatnonzero(observation["action_mask"])
            action = module.action(observation) if env.agent_selection == side else rng.choice(legal)
            outcomes["illegal"] += action not in legal
            env.step(action)
        outcomes[{1: "won", 0: "drew", -1: "lost"}[env.rewards[side]]] += 1
    return outcomes


def main() -> None:
    """Train, and then measure the policy."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, help="default: a random seed")
    parser.add_argument("--iterations", type=int, default=30, help="each has about 1,000 moves")
    given = parser.parse_args()

    config = (
        rl.DQNConfig()
        .environment(make_env)
        .env_runners(num_env_runners=1, num_envs_per_env_runner=16, rollout_fragment_length=16)
        .multi_agent(policies={"main", "novice"}, policy_mapping_fn=choose_policy, policies_to_train=["main"])
        .training(replay_buffer_config={"type": "PrioritizedEpisodeReplayBuffer"}, epsilon=[[0, 1.0], [10_000, 0.2]])
        .training(lr=0.002, gamma=0.9, tau=0.02, training_intensity=32)
        .callbacks(Referee)
        .debugging(seed=given.seed)
    )
    with config.build_algo() as algo:
        for iteration in range(1, given.iterations + 1):
            metrics = algo.train()["env_runners"]
            if iteration % 5 == 0:
                print(f"iteration {iteration}: {metrics['draws']:.0%} draws")
    games = 1000
    outcomes = play_random(algo.get_module("main"), games, np.random.default_rng(given.seed))
    print(f"illegal moves: {metrics['illegal_moves'] + outcomes['illegal']:.0f}")
    print(
        "against a random player:",
        ", ".join(f"{name} {outcomes[name] / games:.1%}" for name in ("won", "drew", "lost")),
    )


if __name__ == "__main__":
    main()
