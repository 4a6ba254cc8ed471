"""Multi-agent training for `MultiAgentEnv` and PettingZoo environments."""
