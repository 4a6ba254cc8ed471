"""Reads images."""

import io
import re
from collections.abc import Iterator
from typing import Any

import numpy as np
import pyarrow as pa

from zmesh.data._engine.base.task_context import record_warning
from zmesh.data._engine.conversion.block_builder import build_column
from zmesh.data._engine.formats.paths import File

ORIENTATION = 0x0112  # the EXIF tag; 1 means upright
BITS_PER_SAMPLE = 0x0102  # the TIFF tag


def read(size: tuple[int, int] | None, mode: str | None, exif_transpose: bool | None, file: File) -> Iterator[Any]:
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
        if getattr(opened, "is_animated", False) and opened.format != "MPO":  # a camera's JPEG with a preview
            record_warning(
                "data.image_frames",
                f"{file.path} has several pages or frames, and only the first was read; for all of them, "
                "use read_binary_files and PIL.ImageSequence in a flat_map",
            )
        if exif_transpose:
            image = ImageOps.exif_transpose(opened)
        elif exif_transpose is None and opened.getexif().get(ORIENTATION, 1) in range(2, 9):
            record_warning(
                "data.orientation",
                f"{file.path} has an EXIF orientation, which was not applied; pass exif_transpose=True "
                "to turn such images upright, or False to keep them as stored",
            )
        if mode is None and image.mode in ("P", "PA", "CMYK"):
            content = "CMYK values" if image.mode == "CMYK" else "indexes into its palette"
            record_warning(
                "data.palette", f"{file.path} is read as {content}; pass mode='RGB' for colors, or mode={image.mode!r}"
            )
        if mode is not None and not mode.startswith(("I", "F")):
            image = _to_8_bits(image, opened.format, file)
        if mode is not None and image.mode in ("P", "1"):  # Pillow cannot interpolate these
            image = image.convert(mode)
        if size:
            image = image.resize((size[1], size[0]), Image.Resampling.BILINEAR)
        pixels = np.asarray(image.convert(mode) if mode else image)
    yield pa.table({"image": build_column([pixels], "image", file.path)})


def _check_depth(opened: Any, file: File) -> None:
    """Warn if Pillow will drop the low bits of an image that is not loaded yet: only gray has a 16-bit mode."""
    if opened.mode.startswith(("I", "F")) or not opened.tile:
        return
    codec, _, _, arguments = opened.tile[0]
    is_deep = codec == "SGI16" or re.search(r";16[BLN]", str(arguments))
    if opened.format == "TIFF":
        is_deep = max(opened.tag_v2.get(BITS_PER_SAMPLE, (1,))) > 8
    elif codec.startswith("ppm") and isinstance(arguments, tuple):
        is_deep = arguments[-1] > 255
    if is_deep:
        record_warning(
            "data.image_depth",
            f"{file.path} has 16 bits per channel, which were reduced to 8; pass mode={opened.mode!r} to confirm "
            "that, or use read_binary_files and a decoder such as OpenCV in a map",
        )


def _to_8_bits(image: Any, file_format: str | None, file: File) -> Any:
    """Scale 16-bit gray to 8 bits. Pillow would clip it."""
    from PIL import Image

    if image.mode.startswith("I;16") or (image.mode == "I" and file_format in ("PNG", "PPM")):
        return Image.fromarray((np.asarray(image) >> 8).astype(np.uint8))
    if image.mode in ("I", "F") and not all(0 <= value <= 255 for value in image.getextrema()):
        record_warning(
            "data.clipped_pixels",
            f"{file.path} has 32-bit values, which were clipped to 0..255; pass mode=None to keep them",
        )
    return image
