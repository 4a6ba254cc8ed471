"""Train a population of small networks: those that fall behind go on from a better one, with another learning rate.

Shows: PopulationBasedTraining, which finds a schedule and not only a value; checkpoints; the schedules as a picture.
Needs PyTorch and scikit-learn.
"""

import argparse
import pathlib
import tempfile
from typing import Any

import torch
from sklearn.datasets import load_digits
from torch import nn

from zmesh import tune

EPOCHS = 24


def make_model() -> nn.Module:
    """Return a network for images of 8 x 8."""
    return nn.Sequential(
        nn.Conv2d(1, 16, 3, padding=1),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Conv2d(16, 32, 3, padding=1),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(512, 10),
    )


def train(config: dict[str, Any], images: Any, labels: Any) -> None:
    """Train from the last checkpoint on, and report each epoch."""
    torch.set_num_threads(1)
    torch.manual_seed(config["seed"])
    x, y = torch.tensor(images, dtype=torch.float32).reshape(-1, 1, 8, 8), torch.tensor(labels)
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), config["rate"], momentum=0.9)
    checkpoint = tune.get_checkpoint()
    if checkpoint is not None:
        with checkpoint.as_directory() as folder:
            state = torch.load(pathlib.Path(folder, "state.pt"))
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
        optimizer.param_groups[0]["lr"] = config["rate"]  # it may have been changed
    while True:
        for batch in torch.randperm(1200).split(32):
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(x[batch]), y[batch]).backward()
            optimizer.step()
        with torch.no_grad():
            loss = float(nn.functional.cross_entropy(model(x[1200:]), y[1200:]))
        with tempfile.TemporaryDirectory() as folder:
            torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, f"{folder}/state.pt")
            checkpoint = tune.Checkpoint.from_directory(folder)
            tune.report({"loss": loss, "rate": config["rate"]}, checkpoint=checkpoint)


def plot(results: tune.ResultGrid, path: str) -> None:
    """Draw the losses and the learning rates of all members."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(9, 4), layout="constrained")
    best = results.best
    for axes, metric in zip(figure.subplots(1, 2), ("loss", "rate"), strict=True):
        for result in results:
            is_best = result.metrics["trial_id"] == best.metrics["trial_id"]
            values = [report[metric] for report in result.reports]
            axes.plot(range(1, len(values) + 1), values, color="#2b6cb0" if is_best else "#b8bec6", zorder=2 + is_best)
        axes.set(xlabel="epoch", ylabel=metric, yscale="log")
    figure.savefig(path)


def main() -> None:
    """Train eight networks, and show how the learning rate of the best one went."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--epochs", type=int, default=EPOCHS, help="of each network (default: %(default)s)")
    parser.add_argument("--plot", help="a file for the picture, e.g. schedules.png")
    given = parser.parse_args()

    digits = load_digits()
    results = tune.minimize(
        tune.with_parameters(train, images=digits.data / 16, labels=digits.target),
        {"rate": tune.loguniform(1e-4, 1e-1), "seed": tune.randint(0, 1000)},
        metric="loss",
        num_samples=8,
        scheduler=tune.schedulers.PopulationBasedTraining(
            "training_iteration", perturbation_interval=3, hyperparam_mutations={"rate": tune.loguniform(1e-4, 1e-1)}
        ),
        stop={"training_iteration": given.epochs},
        checkpoint_config=tune.CheckpointConfig(num_to_keep=1),
    )
    best = results.best
    rates = [f"{report['rate']:.4f}" for report in best.reports[::3]]
    print(f"best loss {best.metrics['loss']:.4f}, after learning rates of {', '.join(rates)}")
    if given.plot:
        plot(results, given.plot)


if __name__ == "__main__":
    main()
