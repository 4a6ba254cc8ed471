"""Algorithms as Tune trainables: `tune.Tuner("PPO", param_space=config)`."""

from typing import Any, ClassVar

from zmesh.rl._options import learner_resources
from zmesh.tune._execution.resources import PlacementGroupFactory
from zmesh.tune.trainables import Trainable


class AlgorithmTrainable(Trainable):
    """A trainable in which each step calls `Algorithm.train`."""

    config_class: ClassVar[type[Any]]  # the AlgorithmConfig whose `algo_class` this is

    @classmethod
    def default_resource_request(cls, config: dict[str, Any]) -> PlacementGroupFactory | dict[str, float]:
        """Return a trial's resources: one CPU, plus the resources of its learners and runners."""
        options = cls.config_class().set(**{name: value for name, value in config.items() if name != "env"}).to_dict()
        actor = {"CPU": options["num_cpus_per_env_runner"], "GPU": options["num_gpus_per_env_runner"]}
        evaluator = actor if options["evaluation_parallel_to_training"] else actor | {"CPU": 0}
        actors = [actor] * options["num_env_runners"] + [evaluator] * options["evaluation_num_env_runners"]
        cpus, gpus = learner_resources(options)
        count = options["num_learners"]
        trial_bundle = {"CPU": max(1.0, cpus) if count == 1 else 1.0}  # a single learner runs in the trial's process
        if count > 1:
            actors = [{"CPU": cpus, "GPU": gpus}] * count + actors  # in the order in which they start
        elif gpus:
            trial_bundle["GPU"] = gpus
        actor_bundles = [
            {kind: amount for kind, amount in bundle.items() if amount} for bundle in actors if any(bundle.values())
        ]
        return (
            PlacementGroupFactory([trial_bundle, *actor_bundles])
            if actor_bundles
            else {kind.lower(): trial_bundle[kind] for kind in trial_bundle}
        )

    def setup(self, config: dict[str, Any], *_: Any, **parameters: Any) -> None:
        """Build the algorithm."""
        options = dict(config)
        self._algorithm = self.config_class().environment(options.pop("env", None)).set(**options).build_algo()

    def step(self) -> dict[str, Any]:
        """Train for one iteration."""
        result: dict[str, Any] = self._algorithm.train()
        return result

    def save_checkpoint(self, checkpoint_dir: str) -> None:
        """Save a checkpoint that `Algorithm.from_checkpoint` can load."""
        self._algorithm.save_to_path(checkpoint_dir)

    def load_checkpoint(self, checkpoint: Any) -> None:
        """Restore the algorithm from a checkpoint directory."""
        self._algorithm.restore_from_path(checkpoint)

    def cleanup(self) -> None:
        """Stop the actors."""
        self._algorithm.stop()
