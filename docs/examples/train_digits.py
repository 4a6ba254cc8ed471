"""Train a network in two processes, which share the images and average their gradients.

Shows: `TorchTrainer`, a model and a loader that are prepared for several ranks, reports with checkpoints, the result.
Needs torch and scikit-learn. On hosts with GPUs, add `use_gpu=True` to the ScalingConfig.
"""

import argparse
import pathlib
import tempfile
from time import perf_counter
from typing import Any

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from zmesh import train
from zmesh.train.torch import TorchTrainer, prepare_data_loader, prepare_model


def digits(first: int, last: int) -> TensorDataset:
    """Return some of 1,797 pictures of digits, 8 x 8 pixels each, with their labels."""
    pictures, labels = load_digits(return_X_y=True)
    return TensorDataset(torch.tensor(pictures[first:last] / 16).float(), torch.tensor(labels[first:last]))


def report(metrics: dict[str, Any], model: nn.Module) -> None:
    """Report an epoch. Every rank must do so, but one copy of the weights is enough."""
    if train.get_context().get_world_rank() > 0:
        train.report(metrics)
        return
    with tempfile.TemporaryDirectory() as folder:
        torch.save(model.state_dict(), pathlib.Path(folder, "digits.pt"))
        train.report(metrics, checkpoint=train.Checkpoint.from_directory(folder))


def train_loop(config: dict[str, Any]) -> None:
    """Train in one of the ranks."""
    torch.manual_seed(0)
    loader = prepare_data_loader(DataLoader(digits(0, 1500), batch_size=32, shuffle=True))
    model = prepare_model(nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10)))
    optimizer = torch.optim.Adam(model.parameters(), lr=config["lr"])
    pictures, labels = digits(1500, 1797).tensors
    for epoch in range(config["epochs"]):
        if train.get_context().get_world_size() > 1:
            loader.sampler.set_epoch(epoch)
        for batch, expected in loader:
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(batch), expected)
            loss.backward()
            optimizer.step()
        with torch.no_grad():
            accuracy = (model(pictures).argmax(1) == labels).float().mean()
        report({"loss": loss, "accuracy": accuracy}, model)


def main() -> None:
    """Train and tell."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ranks", type=int, default=2, help="how many processes (default: %(default)s)")
    parser.add_argument("--epochs", type=int, default=10, help="(default: %(default)s)")
    given = parser.parse_args()

    started = perf_counter()
    result = TorchTrainer(
        train_loop,
        train_loop_config={"lr": 0.003, "epochs": given.epochs},
        scaling_config=train.ScalingConfig(num_workers=given.ranks),
        run_config=train.RunConfig(checkpoint_config=train.CheckpointConfig(num_to_keep=1)),
    ).fit()
    for epoch, metrics in enumerate(result.reports, 1):
        print(f"epoch {epoch:2}: loss {metrics['loss']:.3f}, {metrics['accuracy']:.1%} of the test pictures are right")
    print(f"{given.ranks} ranks, {perf_counter() - started:.1f} s; the model is in {result.checkpoint.path}")


if __name__ == "__main__":
    main()
