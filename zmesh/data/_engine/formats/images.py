"""Reads images."""

import io
import re
from collections.abc import Iterator
from typing import Any

import numpy as np
import pyarrow as pa

from zmesh.data._engine.conversion.block_builder import build_column
from zmesh.data._engine.formats.paths import File

BITS_PER_SAMPLE = 0x0102  # the TIFF tag


def read(
    size: tuple[int, int] | None, mode: str | None, exif_transpose: bool | None, file: File, first_frame: bool = False
) -> Iterator[Any]:
    """Read an image as one row: an array of shape (height, width) or (height, width, channels)."""
    from PIL import Image, ImageOps, UnidentifiedImageError

    with file.open() as stream:
        data = stream.read()
    try:
        opened = Image.open(io.BytesIO(data))
    except Image.DecompressionBombError as error:
        raise ValueError(f"{file.path}: {error}") from None
    except UnidentifiedImageError:
        raise UnidentifiedImageError(f"{file.path} is not an image in a format that Pillow can read") from None
    with opened:
        if mode is None or mode.startswith(("I", "F")):
            _check_depth(opened, file)
        opened.load()
        image: Any = opened
        has_frames = getattr(opened, "is_animated", False) and opened.format != "MPO"  # a camera's JPEG with a preview
        if has_frames and not first_frame:
            raise ValueError(
                f"{file.path} has several pages or frames; pass first_frame=True to read only the first, or use "
                "read_binary_files and PIL.ImageSequence in a flat_map"
            )
        if exif_transpose:
            image = ImageOps.exif_transpose(opened)
        if mode is not None and not mode.startswith(("I", "F")):
            image = _to_8_bits(image, opened.format, file)
        if mode is not None and image.mode in ("P", "1"):  # Pillow cannot interpolate these
            image = image.convert(mode)
        if size:
            image = image.resize((size[1], size[0]), Image.Resampling.BILINEAR)
        pixels = np.asarray(image.convert(mode) if mode else image)
    yield pa.table({"image": build_column([pixels], "image", file.path)})


def _check_depth(opened: Any, file: File) -> None:
    """Raise a ValueError if loading an image would drop its low bits: only gray has a 16-bit mode in Pillow."""
    if opened.mode.startswith(("I", "F")) or not opened.tile:
        return
    codec, _, _, arguments = opened.tile[0]
    is_deep = codec == "SGI16" or re.search(r";16[BLN]", str(arguments))
    if opened.format == "TIFF":
        is_deep = max(opened.tag_v2.get(BITS_PER_SAMPLE, (1,))) > 8
    elif codec.startswith("ppm") and isinstance(arguments, tuple):
        is_deep = arguments[-1] > 255
    if is_deep:
        raise ValueError(
            f"{file.path} has 16 bits per channel, which Pillow cannot keep; pass mode={opened.mode!r} to reduce "
            "them to 8, or use read_binary_files and a decoder such as OpenCV in a map",
        )


def _to_8_bits(image: Any, file_format: str | None, file: File) -> Any:
    """Scale 16-bit gray to 8 bits. Pillow would clip it."""
    from PIL import Image

    if image.mode.startswith("I;16") or (image.mode == "I" and file_format in ("PNG", "PPM")):
        return Image.fromarray((np.asarray(image) >> 8).astype(np.uint8))
    if image.mode in ("I", "F") and not all(0 <= value <= 255 for value in image.getextrema()):
        raise ValueError(f"{file.path} has 32-bit values outside 0..255, which would be clipped; pass mode=None")
    return image
