"""Count the words in the sources of Python's standard library, as a dataset.

Shows: `read_text`, a function that makes several rows of one, groups and their counts, a sort, and a directory of
parquet that is read again. Needs the `data` extra. `--files 300` takes a part of the library.
"""

import argparse
import re
import sysconfig
import tempfile
from pathlib import Path
from time import perf_counter
from typing import Any

import zmesh

WORD = re.compile(r"[^\W\d_]{3,}")


def words(row: dict[str, Any]) -> list[dict[str, Any]]:
    """Return a row for each word of a line."""
    return [{"word": word.lower()} for word in WORD.findall(row["text"])]


def main() -> None:
    """Count, write, read and show."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--files", type=int, default=5000, help="how many files at most (default: %(default)s)")
    library = Path(sysconfig.get_paths()["stdlib"])
    paths = sorted(path for path in library.rglob("*.py") if "site-packages" not in path.parts)
    paths = paths[: parser.parse_args().files]

    started = perf_counter()
    lines = zmesh.data.read_text(paths, encoding="latin-1")
    counts = lines.flat_map(words).groupby("word").count()
    with tempfile.TemporaryDirectory() as folder:
        counts.write_parquet(folder)
        found = zmesh.data.read_parquet(folder)
        for row in found.sort("count()", descending=True).take(10):
            print(f"{row['count()']:9,}  {row['word']}")
        print(f"{found.sum('count()'):,} words, {found.count():,} different, in {len(paths):,} files")
    print(f"{perf_counter() - started:.1f} s")


if __name__ == "__main__":
    main()
