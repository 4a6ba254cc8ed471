"""Find the bad files among thousands: read them all, then ask what failed. Run it with `--files 10000`."""

import argparse
import contextlib
import csv
import pathlib
import random
import tempfile

import zmesh
from zmesh.util.state import list_failures, list_tasks


@zmesh.remote(max_retries=0)
def total(path: str) -> float:
    """Return the sum of the column `price`."""
    with open(path, newline="") as file:
        return sum(float(row["price"]) for row in csv.DictReader(file))


def write_files(folder: pathlib.Path, count: int) -> list[str]:
    """Write files of which a few hold a price that is no number."""
    rng, paths = random.Random(1), []
    bad = rng.sample(range(count), max(1, count // 1000))
    for number in range(count):
        path = folder / f"sales-{number:05}.csv"
        last = "n/a" if number in bad else "2.5"
        path.write_text(f"item,price\nscrew,0.1\nnut,{last}\n")
        paths.append(str(path))
    return paths


def main() -> None:
    """Read all files, and say what went wrong."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--files", type=int, default=2000)
    count = parser.parse_args().files
    with tempfile.TemporaryDirectory() as folder, zmesh.init(share=[folder]):
        refs = {total.remote(path): path for path in write_files(pathlib.Path(folder), count)}
        for ref in refs:
            with contextlib.suppress(zmesh.exceptions.TaskError):
                zmesh.get(ref)
        for kind in list_failures():
            print(f"{kind['count']} of {count:,} calls of {kind['function']} failed at {pathlib.Path(kind['at']).name}")
            print(f"  {kind['error'].splitlines()[-1]}")
        by_task = {ref.task_id(): path for ref, path in refs.items()}
        for task in list_tasks(filters=[("state", "=", "FAILED")]):
            print(f"  {pathlib.Path(by_task[task['task_id']]).name}")


if __name__ == "__main__":
    main()
