"""Ray's legacy checkpoint classes, which hold a model and a preprocessor, and its experimental list of checkpoints."""

import base64
import os
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Self

from zmesh._api import internal
from zmesh._base import pickling
from zmesh._base.urls import redact
from zmesh._runs.checkpoints import Checkpoint
from zmesh.exceptions import ConfigError
from zmesh.train import context
from zmesh.train._execution.worker import _ActorSession
from zmesh.train._execution.worker_group import LIST_CHECKPOINTS


@dataclass(frozen=True)
class ReportedCheckpoint:
    """A checkpoint, and the metrics that rank 0 reported with it."""

    checkpoint: Checkpoint
    metrics: dict[str, Any]


def get_all_reported_checkpoints(consistency_mode: Any = None, timeout_s: Any = None) -> list[ReportedCheckpoint]:
    """Return the checkpoints that the run has retained, oldest first. The arguments are ignored.

    Raises:
        ConfigError: The caller is not a worker of a trainer.
    """
    session = context.current()
    if not isinstance(session, _ActorSession):
        raise ConfigError("call get_all_reported_checkpoints() in the function of a trainer with at least one worker")
    return [ReportedCheckpoint(*pair) for pair in session.collective_call(LIST_CHECKPOINTS, bool(session.lend_dir))]


def describe(checkpoint: Checkpoint) -> str:
    """Return the representation of a checkpoint, in Ray's format."""
    scheme, is_remote, path = redact(checkpoint.location or "mesh://").partition("://")
    return (
        f"Checkpoint(filesystem={scheme}, path={path})" if is_remote else f"Checkpoint(filesystem=local, path={scheme})"
    )


class FrameworkCheckpoint(Checkpoint):
    """A checkpoint with one model file."""

    MODEL_FILENAME = "model"

    @classmethod
    def _create(cls, save: Callable[[str], object], preprocessor: Any, path: str | None = None) -> Self:
        directory = path or tempfile.mkdtemp()  # never removed, as in Ray: pickled copies name it too
        checkpoint = cls(directory)
        save(os.path.join(directory, cls.MODEL_FILENAME))
        if preprocessor is not None:
            checkpoint.set_preprocessor(preprocessor)
        return checkpoint

    def set_preprocessor(self, preprocessor: Any) -> None:
        """Store a preprocessor in the metadata."""
        self.update_metadata({"preprocessor_pkl": base64.b64encode(pickling.cloud_dumps(preprocessor)).decode()})

    def get_preprocessor(self) -> Any:
        """Return the stored preprocessor, or None."""
        text = self.get_metadata().get("preprocessor_pkl")
        return None if text is None else internal.cloud_loads(base64.b64decode(text))

    def _model_file(self) -> str:
        return os.path.join(self.path, self.MODEL_FILENAME)


class TorchCheckpoint(FrameworkCheckpoint):
    """Holds a PyTorch model or its state dict."""

    MODEL_FILENAME = "model.pt"

    @classmethod
    def from_model(cls, model: Any, *, preprocessor: Any = None) -> Self:
        """Create a checkpoint from a whole model."""
        import torch

        return cls._create(lambda file: torch.save(model, file), preprocessor)

    @classmethod
    def from_state_dict(cls, state_dict: dict[str, Any], *, preprocessor: Any = None) -> Self:
        """Create a checkpoint from a state dict, without the prefix that DistributedDataParallel gives its keys."""
        return cls.from_model(
            {key.removeprefix("module."): value for key, value in state_dict.items()}, preprocessor=preprocessor
        )

    def get_model(self, model: Any = None) -> Any:
        """Return the stored model, or `model` with the stored state dict loaded into it."""
        import torch

        stored = torch.load(self._model_file(), map_location="cpu", weights_only=False)
        if isinstance(stored, torch.nn.Module):
            return stored
        if model is None:
            raise ValueError("this checkpoint holds a state dict: pass the model to load it into")
        model.load_state_dict(stored)
        return model


class _BoosterCheckpoint(FrameworkCheckpoint):
    @classmethod
    def from_model(cls, booster: Any, *, preprocessor: Any = None, path: str | None = None) -> Self:
        """Create a checkpoint from a booster, in the directory `path` or else in a temporary one."""
        return cls._create(booster.save_model, preprocessor, path)


class LightGBMCheckpoint(_BoosterCheckpoint):
    """Holds a LightGBM booster."""

    MODEL_FILENAME = "model.txt"

    def get_model(self) -> Any:
        """Return the booster."""
        import lightgbm

        return lightgbm.Booster(model_file=self._model_file())


class XGBoostCheckpoint(_BoosterCheckpoint):
    """Holds an XGBoost booster."""

    MODEL_FILENAME = "model.json"

    def get_model(self) -> Any:
        """Return the booster."""
        import xgboost

        return xgboost.Booster(model_file=self._model_file())
