"""Decodes audio with soundfile and video with PyAV. PyAV also decodes the audio that soundfile would truncate."""

import heapq
import io
import itertools
import re
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from typing import Any, NamedTuple

import numpy as np

from zmesh.data._engine.base.aliases import Table
from zmesh.data._engine.conversion.block_builder import from_rows
from zmesh.data._engine.formats.files import whole_file_pieces
from zmesh.data._engine.formats.media_containers import is_truncated, split_recordings
from zmesh.data._engine.formats.paths import File
from zmesh.data._engine.tables.pieces import Piece, SizeHints
from zmesh.exceptions import ConfigError

REORDERED_FRAMES_MAX = 16  # as in H.264
FRAMES_PER_TABLE = 8
BUFFER_BYTES = 1 << 20
PADDING_SAMPLES = 8192  # the most that an encoder adds to a recording
UNKNOWN_FRAMES = 2**62  # libsndfile reports more for a FLAC stream without a length
EMPTY_AUDIO_BYTES = 4096  # a larger file contains more than its headers
_MP3_LENGTH = re.compile(rb"(Xing|Info)\0\0\0")
# Playlists and similar formats could make FFmpeg open other files or URLs.
_CONTAINERS = {"format_whitelist": "mov,matroska,avi,mpeg,mpegts,flv,asf,ogg,gif"}
_AUDIO_CONTAINERS = {"format_whitelist": "mp3,ogg,flac,wav,w64,aiff"}


def _truncation_error(file: File) -> ValueError:
    return ValueError(f"{file.path} is truncated: it is shorter than its headers declare; on_error='skip' continues")


def read_audio(file: File) -> Iterator[Table]:
    """Yield the row of an audio file."""
    with file.open() as stream:
        recordings = [_decode_recording(content, file) for content in split_recordings(stream.read())]
    samples, rate = recordings[0]
    if len({(len(part), part_rate) for part, part_rate in recordings}) > 1:
        raise ValueError(f"{file.path} joins recordings with different sample rates or channels; split it first")
    if len(recordings) > 1:
        samples = np.concatenate([part for part, _ in recordings], axis=1)
    yield from_rows([{"amplitude": samples, "sample_rate": rate}], "read_audio")


def _decode_recording(content: bytes, file: File) -> tuple[Any, int]:
    """Return the samples, of shape (channels, samples), and the sample rate."""
    import soundfile

    if is_truncated(io.BytesIO(content), len(content)):
        raise _truncation_error(file)
    try:
        with soundfile.SoundFile(io.BytesIO(content)) as sound:
            is_estimate = sound.format == "MP3" and len(_MP3_LENGTH.findall(content)) != 1
            frames = sound.frames if sound.frames < UNKNOWN_FRAMES else 0
            samples, rate = sound.read(frames, dtype="float32", always_2d=True).T, sound.samplerate
            if samples.shape[1] < frames and not is_estimate:
                raise _truncation_error(file)
            is_chained = sound.format == "OGG" and content.count(b"OggS\0\2") > 1  # after a damaged page
            may_continue = sound.format == "MP3" or is_chained or not frames
    except soundfile.LibsndfileError as error:
        raise ValueError(f"{file.path} cannot be read as audio: {error.error_string}") from None
    if may_continue and find_spec("av") is not None:
        seconds = (samples.shape[1] + (1 if is_estimate else PADDING_SAMPLES)) / rate if frames else 0
        samples, rate = _decode_if_longer(content, seconds, file) or (samples, rate)
    elif is_estimate or (not frames and len(content) > EMPTY_AUDIO_BYTES):
        raise ConfigError(f"{file.path} does not record its length; install the package av to read all of it")
    return samples, rate


def _decode_if_longer(content: bytes, seconds: float, file: File) -> tuple[Any, int] | None:
    """Return the samples and rate of a recording that lasts longer than `seconds`, or None.

    soundfile stops at the length in the first header, which is missing or too short in streamed and joined recordings.
    """
    import av

    def opened() -> Any:
        return av.open(io.BytesIO(content), "r", container_options=_AUDIO_CONTAINERS)

    length = 0
    with suppress(av.FFmpegError, IndexError), opened() as container:
        for packet in container.demux(audio=0):
            length += (packet.duration or 0) * (packet.time_base or 0)
    if length <= seconds:
        return None
    try:
        with opened() as container:
            resampler = av.AudioResampler("fltp")
            frames = (frame for packet in container.demux(audio=0) for frame in _decode_audio(packet))
            parts = [part for frame in itertools.chain(frames, [None]) for part in resampler.resample(frame)]
    except (av.FFmpegError, ValueError) as error:
        raise ValueError(f"{file.path} has more audio than its header says, which cannot be decoded: {error}") from None
    return (np.concatenate([part.to_ndarray() for part in parts], axis=1), parts[0].sample_rate) if parts else None


def _decode_audio(packet: Any) -> list[Any]:
    """Decode a packet. Where MP3 files were joined, one begins with the tags of the next file."""
    import av

    try:
        return list(packet.decode())
    except av.InvalidDataError:
        if not bytes(packet).startswith((b"ID3", b"TAG", b"APETAGEX")):
            raise
        return []


class VideoOptions(NamedTuple):
    """The arguments of `read_videos`."""

    include_timestamps: bool
    fps: float | None
    resize: tuple[int, int] | None


def video_pieces(options: VideoOptions, files: Sequence[File], wanted: int, sizes: SizeHints) -> list[Piece]:
    """Return pieces that one task each decodes to the end. A second task would have to decode from the start again."""
    pieces = whole_file_pieces(partial(read_video, options), "video", files, wanted, sizes)
    return [replace(piece, is_single_task=True) for piece in pieces]


def _with_sorted_times(frames: Iterator[Any]) -> Iterator[Any]:
    """Give frames ascending times. AVI has only decoding times, which are out of order if there are B-frames."""
    buffered: deque[Any] = deque()
    times: list[int] = []
    for frame in itertools.chain(frames, [None]):
        if frame is not None:
            buffered.append(frame)
            if frame.pts is not None:
                heapq.heappush(times, frame.pts)
        while len(buffered) > (0 if frame is None else REORDERED_FRAMES_MAX):
            if buffered[0].pts is not None:
                buffered[0].pts = heapq.heappop(times)
            yield buffered.popleft()


def read_video(options: VideoOptions, file: File) -> Iterator[Table]:
    """Yield the frames of the first video stream of a file."""
    import av

    def row(index: int, frame: Any) -> dict[str, Any]:
        turns = round(frame.rotation / 90)
        height, width = (options.resize or (None, None))[:: -1 if turns % 2 else 1]
        pixels = np.rot90(frame.to_ndarray(format="rgb24", width=width, height=height), turns)
        if not options.include_timestamps:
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
            packets = (packet for packet in container.demux(video=0) if not (is_incomplete and packet.is_corrupt))
            frames: Iterator[Any] = (frame for packet in packets for frame in packet.decode())
            if options.include_timestamps and container.format.name == "avi":
                frames = _with_sorted_times(frames)
            rate = container.streams.video[0].average_rate or container.streams.video[0].guessed_rate
            if options.fps and not rate:
                raise ValueError(f"{file.path} does not record its frame rate, which fps= requires")
            stride = max(1, round(rate / options.fps)) if options.fps else 1
            rows = itertools.starmap(row, itertools.islice(enumerate(frames), 0, None, stride))
            while batch := list(itertools.islice(rows, FRAMES_PER_TABLE)):
                yield from_rows(batch, "read_videos")
    except av.FFmpegError as error:
        raise ValueError(f"{file.path} cannot be read as video: {error.strerror}") from None
    if is_incomplete:
        raise _truncation_error(file)
