"""Recognizes observation spaces that hold images."""

from typing import Any

MIN_IMAGE_SIZE = 32  # minimum height and width; game boards are smaller


def is_image_space(space: Any) -> bool:
    """Return whether observations are images, with channels first or last."""
    shape = getattr(space, "shape", None) or ()
    return len(shape) == 3 and sorted(shape)[1] >= MIN_IMAGE_SIZE
