"""`RLModule`: a trained policy with RLlib's inference interface."""

from typing import TYPE_CHECKING, Any

import numpy as np

from zmesh.rl._learners.networks import Array
from zmesh.rl._learners.policy import Policy, check_masks
from zmesh.rl._model import load_policy
from zmesh.rl._multi_agent.team import DEFAULT_POLICY
from zmesh.rl.envs import Spaces

if TYPE_CHECKING:
    from zmesh.rl._types import CheckpointLike


class RLModule:
    """A trained policy that computes actions from observations. It is thread-safe and picklable."""

    def __init__(self, policy: Policy, spaces: Spaces) -> None:
        self._policy, self._spaces = policy, spaces

    @staticmethod
    def from_checkpoint(path: "CheckpointLike") -> "RLModule":
        """Load a policy from a checkpoint.

        Args:
            path: The path returned by `Algorithm.save_to_path`. As in RLlib, you can append
                `learner_group/learner/rl_module/NAME` to select a policy.

        Raises:
            ConfigError: The checkpoint or policy does not exist, or loading it requires extra arguments to
                `Algorithm.from_checkpoint`.
        """
        folder, _, name = str(getattr(path, "path", path)).partition("/learner_group/learner/rl_module/")
        return RLModule(*load_policy(folder, name or DEFAULT_POLICY))

    def get_initial_state(self) -> Array:
        """Return the recurrent state for the start of an episode. The array is empty without `use_lstm`."""
        return np.zeros(self._policy.memory, np.float32)

    def action(self, observation: Any, state: Array | None = None) -> Any:
        """Return the best action for one observation, in the form that the environment expects.

        Args:
            observation: An observation as returned by the environment.
            state: The recurrent state, initially from `get_initial_state`. It is updated in place.
        """
        row = self._spaces.row(observation).astype(self._spaces.dtype)
        check_masks(self._policy, row)
        return self._spaces.actions(self._policy.best(row[None], None if state is None else state[None]))[0]

    def forward_inference(self, batch: dict[str, Any]) -> dict[str, Any]:
        """Return the best actions for a batch of observations.

        Args:
            batch: `{"obs": observations}`, where the observations are an array or tensor with a leading batch
                dimension, or a dict of those for a Dict space. With `use_lstm`, pass the recurrent states (n, size) as
                `state_in`.

        Returns:
            A dict with `actions`, in the form that the environment expects; `action_dist_inputs`, which are logits, or
            means followed by log standard deviations for continuous actions; and, with `use_lstm`, `state_out`, which
            is the next `state_in`. The values are tensors if the observations are a tensor, otherwise arrays.
        """
        obs = batch["obs"]
        is_tensor = hasattr(obs, "detach")
        observations = obs.detach().cpu().numpy() if is_tensor else _unbatch(obs) if isinstance(obs, dict) else obs
        rows = np.stack([self._spaces.row(observation) for observation in observations]).astype(self._spaces.dtype)
        check_masks(self._policy, rows)
        state = np.zeros((len(rows), self._policy.memory), np.float32)
        if "state_in" in batch:
            state[:] = batch["state_in"]
        result = {
            "actions": np.asarray(self._spaces.actions(self._policy.best(rows, state.copy()))),
            "action_dist_inputs": self._policy.outputs(rows, state),
        }
        if self._policy.memory:
            result["state_out"] = state
        if not is_tensor:
            return result
        import torch

        return {name: torch.from_numpy(value).to(obs.device) for name, value in result.items()}


def _unbatch(batch: dict[str, Any]) -> list[dict[str, Any]]:
    """Split a dict of batched arrays, as returned by vector environments, into one dict per observation."""
    parts = [_unbatch(values) if isinstance(values, dict) else np.asarray(values) for values in batch.values()]
    return [dict(zip(batch, row, strict=True)) for row in zip(*parts, strict=True)]
