"""Find the words of ten letters that a genome has most often.

Shows: functions that make much of little, and groups of many keys. The genome is random, but for a word that was put
into it every 5,000 letters. Needs the `data` extra. `--letters 5000000` is its length.
"""

import argparse
import tempfile
from pathlib import Path
from typing import Any

import numpy as np

import zmesh

LENGTH = 10
HIDDEN = b"GATTACAGAT"
LINE = 10_000


def words(batch: dict[str, Any]) -> dict[str, Any]:
    """Return each word of LENGTH letters as a number with the base 4."""
    found = []
    for line in batch["text"]:
        letters = np.searchsorted(np.frombuffer(b"ACGT", "uint8"), np.frombuffer(line.encode(), "uint8"))
        windows = np.lib.stride_tricks.sliding_window_view(letters, LENGTH)
        found.append(windows @ 4 ** np.arange(LENGTH)[::-1])
    return {"word": np.concatenate(found)}


def spelled(number: int) -> str:
    """Return the letters of a word."""
    return "".join("ACGT"[number // 4**place % 4] for place in reversed(range(LENGTH)))


def main() -> None:
    """Write a genome, and count."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--letters", type=int, default=5_000_000, help="of the genome (default: %(default)s)")
    letters = parser.parse_args().letters // LINE * LINE

    genome = np.frombuffer(b"ACGT", "uint8")[np.random.default_rng(0).integers(0, 4, letters)]
    for place in range(0, letters, 5_000):
        genome[place : place + LENGTH] = np.frombuffer(HIDDEN, "uint8")
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "genome.txt"
        path.write_bytes(b"\n".join(genome[start : start + LINE].tobytes() for start in range(0, letters, LINE)))
        counts = zmesh.data.read_text(path).map_batches(words, batch_size=20).groupby("word").count()
        top = counts.sort("count()", descending=True).take(20)
    for row in top:
        print(f"{spelled(row['word'])} {row['count()']:6,}")


if __name__ == "__main__":
    main()
