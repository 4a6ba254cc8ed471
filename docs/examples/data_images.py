"""Scale a folder of pictures, save them, and put them on one sheet. Broken files do not stop it.

Shows: `read_images` with `on_error="skip"`, rows that hold arrays, `write_images`. Makes its pictures itself. Needs
the `data` extra. `--count 500` is how many pictures there are.
"""

import argparse
import tempfile
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

import zmesh

SIDE = 32


def paint(row: dict[str, Any]) -> dict[str, Any]:
    """Return a picture of rings, another for each number."""
    y, x = np.mgrid[-1:1:96j, -1:1:128j]
    waves = np.sin((x**2 + y**2) * (5 + row["id"] % 40))[..., None] * np.array([1.0, 0.5, 0.2])
    return {"image": (127 + 127 * waves).astype("uint8")}


def main() -> None:
    """Make pictures, scale them, and save a sheet of them."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--count", type=int, default=500, help="how many pictures (default: %(default)s)")
    parser.add_argument("--sheet", default="sheet.png", help="the file with all pictures (default: %(default)s)")
    options = parser.parse_args()

    with tempfile.TemporaryDirectory() as folder:
        zmesh.data.range(options.count).map(paint).write_images(f"{folder}/large", "image")
        (Path(folder) / "large" / "broken.png").write_text("no picture")

        large = zmesh.data.read_images(f"{folder}/large", size=(SIDE, SIDE), on_error="skip")
        small = large.materialize()
        print(f"{small.count()} pictures of {SIDE} x {SIDE}, {len(small.errors())} file left out")
        small.write_images(f"{folder}/small", "image")

        across = int(np.ceil(np.sqrt(options.count)))
        sheet = np.zeros((across * SIDE, across * SIDE, 3), "uint8")
        for number, row in enumerate(small.iter_rows()):
            top, left = SIDE * (number // across), SIDE * (number % across)
            sheet[top : top + SIDE, left : left + SIDE] = row["image"]
        Image.fromarray(sheet).save(options.sheet)
        print(f"{options.sheet} shows them all")


if __name__ == "__main__":
    main()
