"""Each pipeline of docs/guides/shell.md prints what the page says."""

import gzip
import itertools
import os
import re
import subprocess
import sys
import tempfile
import zlib
from collections.abc import Iterator
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

GUIDE = (Path(__file__).parents[2] / "docs/guides/shell.md").read_text()
COMMANDS = [
    (match["command"], match["output"])
    for block in re.findall(r"```console\n(.*?)```", GUIDE, re.DOTALL)
    for match in re.finditer(r"^\$ (?P<command>.*)\n(?P<output>(?:(?!\$ ).*\n)*)", block, re.MULTILINE)
]
(PHOTO,) = re.findall(r"```python\n(.*?)```", GUIDE, re.DOTALL)
PHOTOS = {"dawn": (32, 20), "dusk": (24, 32)}  # {name: (width, height)}
LOGS = {"mon": "a 200\nb 500\nc 500\nd 200\n", "tue": "a 200\nb 200\n", "fri": "a 500\nb 200\nc 200\n"}
FILES = {
    "texts/a b.txt": "a\n",
    "texts/b.txt": "b\n",
    "sales.csv": "shop,amount\nnorth,3\nsouth,5\nnorth,7\neast,1\n",
    "poem.txt": "a rose is\na rose is\na rose is\n",
    "numbers.txt": "".join(f"{number}\n" for number in range(1, 101)),
    "genes.fa": ">one\nACGT\nACGT\n>two\nACGA\n>three\nTTTTTT\n",
    "people.json": '{"user": "ann", "age": 41}\n{"user": "bob", "age": 22}\n{"user": "eve", "age": 33}\n',
    "square.py": "def area(text):\n    return float(text) ** 2\n",
}


def pixels(width: int, height: int) -> bytes:
    """A sky: blue above, red below, brighter to the right."""
    sky = [(255 * y // height, 90 * x // width, 255 - 255 * y // height) for y in range(height) for x in range(width)]
    return bytes(itertools.chain.from_iterable(sky))


def write_files(directory: Path) -> None:
    """Create the files that the page names."""
    for name, text in FILES.items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text(text)
    (directory / "logs").mkdir()
    for name, text in LOGS.items():
        (directory / "logs" / f"{name}.gz").write_bytes(gzip.compress(text.encode()))
    (directory / "photo.py").write_text(PHOTO)
    (directory / "photos").mkdir()
    for name, size in PHOTOS.items():
        (directory / "photos" / f"{name}.ppm").write_bytes(b"P6\n%d %d\n255\n" % size + pixels(*size))


@pytest.fixture(scope="module")
def workdir(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A directory with those files, and a node."""
    directory = tmp_path_factory.mktemp("guide")
    write_files(directory)
    with pytest.MonkeyPatch.context() as patch, tempfile.TemporaryDirectory(prefix="zg") as runtime:
        patch.setenv("XDG_RUNTIME_DIR", runtime)
        patch.setenv("SHELL", "/bin/bash")
        patch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
        subprocess.run(["zmesh", "up"], check=True, capture_output=True, timeout=60)
        yield directory
        subprocess.run(["zmesh", "down"], check=True, capture_output=True, timeout=60)


def test_example_pipelines_are_found_in_the_guide() -> None:
    assert len(COMMANDS) > 20


@pytest.mark.parametrize(("command", "output"), COMMANDS, ids=[command[:40] for command, _ in COMMANDS])
def test_shell_guide_pipeline_produces_the_documented_output(workdir: Path, command: str, output: str) -> None:
    result = subprocess.run(["bash", "-c", command], cwd=workdir, capture_output=True, text=True, timeout=60)
    assert result.stdout == output, result.stderr


def test_converted_images_have_the_same_pixels_as_the_originals(workdir: Path) -> None:
    subprocess.run(
        ["zmesh", "map", "--call", "photo:png", ":::", "photos/dawn.ppm"], cwd=workdir, timeout=60, check=True
    )
    image = (workdir / "photos" / "dawn.png").read_bytes()
    width, height = PHOTOS["dawn"]
    rows = zlib.decompress(image[image.index(b"IDAT") + 4 : image.index(b"IEND") - 8])
    row_bytes = 1 + 3 * width
    assert b"".join(rows[start + 1 : start + row_bytes] for start in range(0, len(rows), row_bytes)) == pixels(
        width, height
    )
