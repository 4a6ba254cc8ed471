"""The ways in which editors and shells save a text."""

import pytest

WAYS = {
    "clean": str.encode,
    "notepad": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
    "classic mac": lambda text: text.replace("\n", "\r").encode(),
    "no last line end": lambda text: text.rstrip("\n").encode(),
}
saved_in_every_way = pytest.mark.parametrize("encode", WAYS.values(), ids=WAYS)
OTHER_ENCODINGS = {
    "powershell": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "utf-16 without a mark": lambda text: text.encode("utf-16-le"),
    "utf-16 appended": lambda text: text.encode() + text.encode("utf-16-le"),
    "windows-1252": lambda text: text.replace("\n", "\r\n").encode("cp1252"),
}
saved_in_other_encodings = pytest.mark.parametrize("encode", OTHER_ENCODINGS.values(), ids=OTHER_ENCODINGS)
