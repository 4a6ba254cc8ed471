"""Pass the pictures of handwritten digits through a classifier, and count how often it is right.

Shows: a class for `map_batches`, which loads its model once in each actor; a batch of pictures as an array; groups.
Needs scikit-learn, which has the 1,797 pictures, and the `data` extra.
"""

import pickle
from typing import Any

from sklearn.datasets import load_digits
from sklearn.linear_model import LogisticRegression

import zmesh


class Classifier:
    """Says which digit a picture shows."""

    def __init__(self, saved: bytes) -> None:
        self.model = pickle.loads(saved)  # takes a while with a large model

    def __call__(self, batch: dict[str, Any]) -> dict[str, Any]:
        """Classify a batch: `data` is an array of shape (n, 8, 8)."""
        found = self.model.predict(batch["data"].reshape(-1, 64))
        return {"digit": batch["digit"], "is_right": (found == batch["digit"]).astype(float)}


def main() -> None:
    """Train on a third of the pictures, and classify the others."""
    digits = load_digits()
    model = LogisticRegression(max_iter=2000).fit(digits.data[:600], digits.target[:600])
    pictures = zmesh.data.from_numpy(digits.images[600:])
    labels = zmesh.data.from_numpy(digits.target[600:]).rename_columns({"data": "digit"})
    found = pictures.zip(labels).map_batches(
        Classifier, fn_constructor_args=(pickle.dumps(model),), batch_size=100, concurrency=2
    )
    by_digit = found.groupby("digit").mean("is_right").materialize()
    for row in by_digit.iter_rows():
        print(f"{row['digit']}: {row['mean(is_right)']:6.1%}")
    print(
        f"{len(digits.images) - 600:,} pictures, {by_digit.mean('mean(is_right)'):.1%} of a digit are right on average"
    )


if __name__ == "__main__":
    main()
