"""Train a small net on two actors, which share the rows of each epoch.

Shows: `streaming_split`, `iter_torch_batches`, a shuffle for each epoch. The actors train on halves, and average their
weights after each epoch. Needs torch, scikit-learn with its 1,797 digits, and the `data` extra.
"""

import argparse
from typing import Any

import torch
from sklearn.datasets import load_digits

import zmesh

READERS = 2


@zmesh.remote
class Trainer:
    """Trains on its part of the rows."""

    def __init__(self, part: Any) -> None:
        torch.manual_seed(0)
        self.part = part
        self.net = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10))
        self.steps = torch.optim.Adam(self.net.parameters(), lr=0.003)

    def epoch(self, weights: dict[str, Any] | None) -> dict[str, Any]:
        """Go once through the rows, and return the weights."""
        if weights is not None:
            self.net.load_state_dict(weights)
        for batch in self.part.iter_torch_batches(batch_size=32, dtypes={"pixels": torch.float32}):
            self.steps.zero_grad()
            torch.nn.functional.cross_entropy(self.net(batch["pixels"]), batch["digit"]).backward()
            self.steps.step()
        return self.net.state_dict()


def main() -> None:
    """Train, and look at the pictures that were held back."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--epochs", type=int, default=10, help="how often to see each picture (default: %(default)s)")
    digits = load_digits()
    rows = [
        {"pixels": pixels / 16, "digit": int(digit)} for pixels, digit in zip(digits.data, digits.target, strict=True)
    ]
    train, test = zmesh.data.from_items(rows).train_test_split(0.25, shuffle=True, seed=0)

    parts = train.random_shuffle().streaming_split(READERS, equal=True)
    trainers = [Trainer.remote(part) for part in parts]
    weights = None
    for _ in range(parser.parse_args().epochs):
        found = zmesh.get([trainer.epoch.remote(weights) for trainer in trainers])
        weights = {name: sum(one[name] for one in found) / READERS for name in found[0]}

    net = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10))
    net.load_state_dict(weights)
    batch = next(iter(test.iter_torch_batches(batch_size=None, dtypes={"pixels": torch.float32})))
    right = (net(batch["pixels"]).argmax(1) == batch["digit"]).float().mean()
    print(f"{len(batch['digit'])} pictures were held back: {right:.1%} are right")


if __name__ == "__main__":
    main()
