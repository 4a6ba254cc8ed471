"""Reads images."""

import io
from collections.abc import Iterator
from typing import Any

import numpy as np
import pyarrow as pa

from zmesh.data.engine import blocks
from zmesh.data.engine.chain import warn
from zmesh.data.engine.formats.paths import File

ORIENTATION = 0x0112  # the EXIF tag; 1 means upright


def read(size: tuple[int, int] | None, mode: str | None, exif_transpose: bool | None, file: File) -> Iterator[Any]:
    """Read an image as one row: an array of shape (height, width) or (height, width, channels)."""
    from PIL import Image, ImageOps

    with file.open() as stream:
        data = stream.read()
    try:
        opened = Image.open(io.BytesIO(data))
    except Image.DecompressionBombError as error:
        raise ValueError(f"{file.path}: {error}") from None
    with opened:
        opened.load()
        picture: Any = opened
        if getattr(opened, "is_animated", False) and opened.format != "MPO":  # a camera's JPEG with a preview
            warn("frames", f"{file.path} has several pages or frames, and only the first was read; for all of them, "
                 "use read_binary_files and PIL.ImageSequence in a flat_map")  # fmt: skip
        if exif_transpose:
            picture = ImageOps.exif_transpose(opened)
        elif exif_transpose is None and opened.getexif().get(ORIENTATION, 1) in range(2, 9):
            warn("orientation", f"{file.path} has an EXIF orientation, which was not applied; pass exif_transpose=True "
                 "to turn such images upright, or False to keep them as stored")  # fmt: skip
        if mode is None and picture.mode in ("P", "PA", "CMYK"):
            what = "CMYK values" if picture.mode == "CMYK" else "indexes into its palette"
            warn("palette", f"{file.path} is read as {what}; pass mode='RGB' for colors, or mode={picture.mode!r}")
        if mode is not None and not mode.startswith(("I", "F")):
            picture = _in_8_bits(picture, opened.format, file)
        if mode is not None and picture.mode in ("P", "1"):  # Pillow cannot interpolate these
            picture = picture.convert(mode)
        if size:
            picture = picture.resize((size[1], size[0]), Image.Resampling.BILINEAR)
        pixels = np.asarray(picture.convert(mode) if mode else picture)
    yield pa.table({"image": blocks.column([pixels], "image", file.path)})


def _in_8_bits(picture: Any, file_format: str | None, file: File) -> Any:
    """Scale 16-bit gray to 8 bits. Pillow would clip it."""
    from PIL import Image

    if picture.mode.startswith("I;16") or (picture.mode == "I" and file_format in ("PNG", "PPM")):
        return Image.fromarray((np.asarray(picture) >> 8).astype(np.uint8))
    if picture.mode in ("I", "F"):
        warn("range", f"{file.path} has 32-bit values, which were cut to 0..255; pass mode=None to keep them")
    return picture
