"""Detects truncated and concatenated media files, which decoders accept as shorter recordings.

A container is a sequence of records that declare their length. Each function in `_FORMATS` takes the start of a record,
and returns the distance to the next one. It returns 0 if that is unknown, as in a file that was written to a pipe, or
if the bytes are not a record, such as a trailing tag.
"""

import re
from collections.abc import Callable
from functools import partial
from typing import BinaryIO, Literal

HEADER_BYTES = 282  # the longest is that of an Ogg page
_ASF_HEADER, _ASF_DATA = b"\x30\x26\xb2\x75", b"\x36\x26\xb2\x75"
_FLAC_START = re.compile(rb"fLaC[\0\x80]\0\0\x22")  # the signature and the header of the STREAMINFO block


def _chunk(order: Literal["little", "big"], header: bytes) -> int:
    name, size = header[:4], int.from_bytes(header[4:8], order)
    if name in (b"RIFF", b"RIFX", b"FORM"):  # many writers get the total wrong
        return 12
    is_placeholder = size >> 16 in (0x7F00, 0x7EFF, 0x7FFF, 0x8000, 0xFFFF)
    if is_placeholder or not re.fullmatch(rb"[\w ]{4}", name):
        return 0
    return 8 + size if name in (b"data", b"SSND") else 8 + size + size % 2  # the last padding is often omitted


def _ogg_page(header: bytes) -> int:
    return 27 + header[26] + sum(header[27 : 27 + header[26]]) if header.startswith(b"OggS") else 0


def _mp4_box(header: bytes) -> int:
    size = int.from_bytes(header[:4])
    if not re.fullmatch(rb"[fs]typ|moo[vf]|mdat|free|skip|wide|uuid|meta|sidx", header[4:8]):
        return 0
    return int.from_bytes(header[8:16]) if size == 1 else size


def _matroska_element(header: bytes) -> int:
    start = 9 - header[0].bit_length()
    width = 9 - header[start].bit_length()
    if start > 4 or width > 8:
        return 0
    unknown = (1 << 7 * width) - 1
    size = int.from_bytes(header[start : start + width]) & unknown
    return start + width + (0 if size == unknown else size)  # without a size, its children follow


def _flv_tag(header: bytes) -> int:
    if header.startswith(b"FLV"):
        return int.from_bytes(header[5:9]) + 4
    return 15 + int.from_bytes(header[1:4]) if header[0] in (8, 9, 18) else 0


def _asf_object(header: bytes) -> int:
    return int.from_bytes(header[16:24], "little") if header.startswith((_ASF_HEADER, _ASF_DATA)) else 0


def _mpeg_packet(header: bytes) -> int:
    if not header.startswith(b"\0\0\1") or header[3] < 0xBA:
        return 0
    if header[3] == 0xBA:
        return 14 + header[13] % 8 if header[4] & 0x40 else 12
    return 6 + int.from_bytes(header[4:6])


def _avi_chunk(header: bytes) -> int:
    return _chunk("little", header) if header.startswith((b"RIFF", b"LIST", b"JUNK", b"idx1")) else 0


# {pattern of the file's signature: the function that returns the length of a record}
_FORMATS: dict[bytes, Callable[[bytes], int]] = {
    rb"RIFF....AVI ": _avi_chunk,
    rb"RIFF": partial(_chunk, "little"),
    rb"RIFX|FORM": partial(_chunk, "big"),
    rb"RF64": lambda header: 8 + int.from_bytes(header[20:28], "little") if header[12:16] == b"ds64" else 0,
    rb"OggS": _ogg_page,
    rb"....(ftyp|moov)": _mp4_box,
    rb"\x1a\x45\xdf\xa3": _matroska_element,
    rb"FLV": _flv_tag,
    _ASF_HEADER: _asf_object,
    rb"\0\0\x01\xba": _mpeg_packet,
    rb"G(?!IF8).{187}G": lambda header: 188 * header.startswith(b"G"),  # an MPEG transport stream
}
# What follows the samples, or a Matroska segment of known size, is not needed and may be anything.
_LAST_RECORD = re.compile(rb"data|SSND|\x18\x53\x80\x67(?!\x01\xff{7}|\xff)")


def is_truncated(stream: BinaryIO, size: int) -> bool:
    """Return whether a file of this size ends within a record."""

    def header_at(offset: int) -> bytes:
        stream.seek(offset)
        return stream.read(HEADER_BYTES).ljust(HEADER_BYTES, b"\0")

    offset, header = 0, header_at(0)
    record_length = next((function for magic, function in _FORMATS.items() if re.match(magic, header, re.DOTALL)), None)
    while record_length and (length := record_length(header)):
        offset += length
        if offset >= size or _LAST_RECORD.match(header):
            break
        header = header_at(offset)
    return offset > size


def split_recordings(content: bytes) -> list[bytes]:
    """Return the audio files that were concatenated to give this content, such as the links of a chained Ogg stream."""
    starts = [0]
    if content.startswith(b"OggS"):
        offset, follows_first_page = 0, True
        while length := _ogg_page(header := content[offset : offset + HEADER_BYTES].ljust(HEADER_BYTES, b"\0")):
            is_first_page = bool(header[5] & 2)
            if is_first_page and not follows_first_page:  # consecutive first pages belong to simultaneous streams
                starts.append(offset)
            offset, follows_first_page = offset + length, is_first_page
    elif content.startswith(b"fLaC"):
        starts += [match.start() for match in _FLAC_START.finditer(content, 1)]
    elif content.startswith((b"RIFF", b"RIFX", b"FORM")):
        order: Literal["little", "big"] = "little" if content.startswith(b"RIFF") else "big"
        while True:
            end = starts[-1] + 8 + int.from_bytes(content[starts[-1] + 4 : starts[-1] + 8], order)
            if (start := content.find(content[:4], end, end + 5)) < 0:  # a byte of padding may precede it
                break
            starts.append(start)
    return [content[start:end] for start, end in zip(starts, [*starts[1:], len(content)], strict=True)]
