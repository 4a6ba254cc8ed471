"""A typed Train program. It is checked, not run; each `type: ignore` marks misuse that must be caught."""

from typing import Any, assert_type

from zmesh import train, tune
from zmesh.train.torch import TorchTrainer


def loop(config: dict[str, Any]) -> None:
    assert_type(train.get_context().get_world_rank(), int)
    assert_type(train.collective.broadcast_from_rank_zero([1.5]), list[float])
    train.report({"loss": config["lr"]}, train.Checkpoint.from_dict({}))


def needs_two(config: dict[str, Any], data: list[int]) -> None: ...


scaling = train.ScalingConfig(num_workers=(2, 8), placement_strategy="SPREAD")
trainer = TorchTrainer(loop, scaling_config=scaling, run_config=train.RunConfig(callbacks=[train.UserCallback()]))
assert_type(trainer.fit(), train.Result)
assert_type(tune.Tuner(trainer).fit(), tune.ResultGrid)

TorchTrainer(needs_two)  # type: ignore[arg-type]
train.ScalingConfig(placement_strategy="TIGHT")  # type: ignore[arg-type]
train.CheckpointConfig(checkpoint_score_order="best")  # type: ignore[arg-type]
train.report({}, checkpoint="path")  # type: ignore[arg-type]
