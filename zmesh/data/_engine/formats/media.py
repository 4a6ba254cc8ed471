"""Decodes audio with soundfile, and video with PyAV."""

import heapq
import io
import itertools
import re
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from zmesh.data._engine.aliases import Table
from zmesh.data._engine.block_builder import from_rows
from zmesh.data._engine.formats.files import whole_file_pieces
from zmesh.data._engine.formats.media_containers import is_truncated
from zmesh.data._engine.formats.paths import File
from zmesh.data._engine.pieces import Piece, SizeHints

REORDERED_FRAMES_MAX = 16  # as in H.264
FRAMES_PER_TABLE = 8
BUFFER_BYTES = 1 << 20
_MP3_LENGTH = re.compile(rb"(Xing|Info)\0\0\0")
# Playlists and similar formats could make FFmpeg open other files or URLs.
_CONTAINERS = {"format_whitelist": "mov,matroska,avi,mpeg,mpegts,flv,asf,ogg,gif"}


def _truncation_error(file: File) -> ValueError:
    return ValueError(f"{file.path} is truncated: it is shorter than its headers declare; on_error='skip' continues")


def read_audio(file: File) -> Iterator[Table]:
    """Yield the row of an audio file."""
    import soundfile

    with file.open() as stream:
        content = stream.read()
    if is_truncated(io.BytesIO(content), len(content)):
        raise _truncation_error(file)
    try:
        with soundfile.SoundFile(io.BytesIO(content)) as sound:
            samples, rate = sound.read(sound.frames, dtype="float32", always_2d=True), sound.samplerate
            is_length_known = sound.format != "MP3" or _MP3_LENGTH.search(content)  # or else it is an estimate
            if len(samples) < sound.frames and is_length_known:
                raise _truncation_error(file)
    except soundfile.LibsndfileError as error:
        raise ValueError(f"{file.path} cannot be read as audio: {error.error_string}") from None
    yield from_rows([{"amplitude": samples.T, "sample_rate": rate}], "read_audio")


def video_pieces(include_timestamps: bool, files: Sequence[File], wanted: int, sizes: SizeHints) -> list[Piece]:
    """Return pieces that one task each decodes to the end. A second task would have to decode from the start again."""
    pieces = whole_file_pieces(partial(read_video, include_timestamps), "video", files, wanted, sizes)
    return [replace(piece, is_single_task=True) for piece in pieces]


def _with_sorted_times(frames: Iterator[Any]) -> Iterator[Any]:
    """Give frames ascending times. AVI has only decoding times, which are out of order if there are B-frames."""
    waiting: deque[Any] = deque()
    times: list[int] = []
    for frame in itertools.chain(frames, [None]):
        if frame is not None:
            waiting.append(frame)
            if frame.pts is not None:
                heapq.heappush(times, frame.pts)
        while len(waiting) > (0 if frame is None else REORDERED_FRAMES_MAX):
            if waiting[0].pts is not None:
                waiting[0].pts = heapq.heappop(times)
            yield waiting.popleft()


def read_video(include_timestamps: bool, file: File) -> Iterator[Table]:
    """Yield the frames of the first video stream of a file."""
    import av

    def row(index: int, frame: Any) -> dict[str, Any]:
        pixels = np.rot90(frame.to_ndarray(format="rgb24"), round(frame.rotation / 90))
        if not include_timestamps:
            return {"frame": pixels, "frame_index": index}
        span = None if frame.time is None else frame.time + np.array([0, float(frame.duration * frame.time_base)])
        return {"frame": pixels, "frame_index": index, "frame_timestamp": span}

    with io.BufferedReader(file.open(), BUFFER_BYTES) as buffered:
        is_incomplete = is_truncated(buffered, buffered.seek(0, io.SEEK_END))
    if is_incomplete and not file.skips:
        raise _truncation_error(file)
    try:
        with file.open() as stream, av.open(stream, "r", container_options=_CONTAINERS) as container:
            if not container.streams.video:
                raise ValueError(f"{file.path} has no video stream")
            packets = (one for one in container.demux(video=0) if not (is_incomplete and one.is_corrupt))
            frames: Iterator[Any] = (frame for packet in packets for frame in packet.decode())
            if include_timestamps and container.format.name == "avi":
                frames = _with_sorted_times(frames)
            rows = itertools.starmap(row, enumerate(frames))
            while some := list(itertools.islice(rows, FRAMES_PER_TABLE)):
                yield from_rows(some, "read_videos")
    except av.FFmpegError as error:
        raise ValueError(f"{file.path} cannot be read as video: {error.strerror}") from None
    if is_incomplete:
        raise _truncation_error(file)
