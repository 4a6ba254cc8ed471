"""Recognizes checkpoints that a power failure has damaged.

A checkpoint is synced late, so the database may name one whose files are missing, truncated, or filled with
zeros. It therefore also stores the size of each file, and which of some sampled blocks hold data. A checksum would mean
reading everything again, and would reject a checkpoint that the user has edited.
"""

import os

from zmesh._base.files.local import files_below

KEY_PREFIX = "files:"  # the key prefix of listings in the `study` table
SAMPLES = 8  # blocks per file, including the first and the last
BLOCK_BYTES = 512

Listing = dict[str, tuple[int, list[int]]]  # {file: (size, offsets of the sampled blocks that are not all zeros)}


def key_of(trial: int, iteration: int, timestamp: float) -> str:
    """Return the key under which the listing of a report's checkpoint is stored."""
    return f"{KEY_PREFIX}{trial}:{iteration}:{timestamp!r}"


def list_files(folder: str) -> Listing:
    """Describe the files of a checkpoint.

    Raises:
        OSError: They cannot be read.
    """
    listing = {}
    for name in files_below(folder):
        with open(os.path.join(folder, name), "rb", buffering=0) as file:
            size = os.fstat(file.fileno()).st_size
            offsets = {max(0, size - BLOCK_BYTES) * number // (SAMPLES - 1) for number in range(SAMPLES)}
            listing[str(name)] = size, [offset for offset in sorted(offsets) if _has_data(file.fileno(), offset)]
    return listing


def find_damage(folder: str, listing: Listing) -> str:
    """Return what is wrong with a checkpoint, or "" if nothing is.

    Raises:
        OSError: A file exists but cannot be read.
    """
    for name, (size, offsets) in listing.items():
        try:
            with open(os.path.join(folder, name), "rb", buffering=0) as file:
                actual = os.fstat(file.fileno()).st_size
                if actual < size:
                    return f"{name} has {actual} of {size} bytes"
                if actual == size and not all(_has_data(file.fileno(), offset) for offset in offsets):
                    return f"{name} has zeros in place of data"
        except FileNotFoundError:
            return f"{name} is missing"
    return ""


def _has_data(descriptor: int, offset: int) -> bool:
    return any(os.pread(descriptor, BLOCK_BYTES, offset))
