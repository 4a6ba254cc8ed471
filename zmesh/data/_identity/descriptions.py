"""Turns recipes into the plain values that cache keys hash.

Stored results are found only as long as these values stay the same, which `tests/memo/test_datasets.py` checks.
"""

import functools
import hashlib
import os
import time
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import pyarrow as pa

from zmesh.data._engine.base.lazy_modules import pc
from zmesh.data._engine.formats.paths import File, current_infos
from zmesh.data._identity.recipes import BLOCKS, FILES, TABLES, Call, Recipe
from zmesh.data.datasource import FileBasedDatasource

CONTENT_BYTES_MAX = 64 << 20  # local files that are larger in total are identified by their modification times
_CACHED_FILES_MAX = 1 << 16
_READ_BYTES = 8 << 20
_STORE_RESOLUTION_S = 1.0  # S3 rounds modification times down to seconds
_REVISED = {"read_json": "read_json, keeping strings"}  # new names in keys, for calls whose rows have changed


def describe_recipe(recipe: Recipe) -> list[Any]:
    """Return a description of each call."""
    described = []
    for call in recipe:
        name, inputs, args, kwargs = call
        if name in (FILES, "read_datasource"):
            positional = _describe_files(_files_of(call))
        elif name == TABLES:
            positional = [*map(_describe_table, args)]
        elif name == BLOCKS:
            positional = [
                [block.ref, block.start, block.rows, block.schema if block.is_narrow else None] for block in args
            ]
        else:
            positional = [*args]
        named = [[key, _ordered(kwargs[key])] for key in sorted(kwargs)]
        described.append([_REVISED.get(name, name), inputs, positional, named])
    return described


def local_paths(recipe: Recipe) -> set[str]:
    """Return the paths of the local files of a recipe."""
    return {file.path for call in recipe for file in _files_of(call) if file.is_local}


def remote_files(recipe: Recipe) -> list[File]:
    """Return the files of a recipe that are not on a mounted filesystem."""
    return [file for call in recipe for file in _files_of(call) if not file.is_mounted]


def _files_of(call: Call) -> Sequence[File]:
    name, _, args, kwargs = call
    if name == "read_datasource" and isinstance(source := kwargs["datasource"], FileBasedDatasource):
        return source.__zmesh_files__()
    return args[1] if name == FILES else ()


def _settled_at(infos: Sequence[Any]) -> float:
    """Return the Unix timestamp from which rewriting one of these objects changes its time. 0 if none has a time."""
    return float(max((info.mtime_ns / 1e9 + _STORE_RESOLUTION_S for info in infos if info.mtime_ns), default=0))


def _wait_until_settled(infos: Sequence[Any]) -> None:
    """Wait while an object could be rewritten without a new time, which would leave a stale result under its key."""
    remaining_s = _settled_at(infos) - time.time()
    if 0 < remaining_s < 2 * _STORE_RESOLUTION_S:  # a longer time means that the clocks differ
        time.sleep(remaining_s)


def _ordered(value: Any) -> Any:
    """Return a collection as a new list. The hash of a dict would ignore its order, which may be that of columns."""
    if type(value) is dict:
        return ["dict", [[*item] for item in value.items()]]
    return ["list", [*value]] if type(value) in (list, tuple) else value


def _describe_files(files: Sequence[File]) -> list[Any]:
    infos = current_infos([file for file in files if not file.is_mounted])
    _wait_until_settled(infos)
    remaining_infos, is_small = iter(infos), sum(file.size for file in files) <= CONTENT_BYTES_MAX

    def version_of(file: File) -> Any:
        if not file.is_mounted:
            return _remote_version(file, next(remaining_infos))
        return _version(file.path, is_small) if file.is_local else file.stat().st_mtime_ns

    return [[file.path, file.size, version_of(file), _ordered({**file.extra})] for file in files]


def _remote_version(file: File, info: Any) -> list[Any]:
    """Return a value that changes when an object is rewritten.

    It includes the time in the listing, because the dataset may keep what it has inferred from that version.
    """
    if info.is_file and not info.mtime_ns:  # only the contents can show a change
        digest = hashlib.sha256()
        with file.open(seekable=False) as stream:
            while data := stream.read(_READ_BYTES):
                digest.update(data)
        return [file.filesystem, info.size, digest.hexdigest()]
    return [file.filesystem, file.listed_mtime_ns, info.size, info.mtime_ns]


def _version(path: str, is_small: bool) -> str | int | None:
    """Return a value that changes when a local file is modified. None if this host cannot read it."""
    try:
        status = os.stat(path)
        if is_small and status.st_size:  # the size of a pipe or a device is 0
            return _content_digest(path, status.st_size, status.st_ino, status.st_ctime_ns)
    except OSError:
        return None
    return 0 if is_small else status.st_mtime_ns


@functools.lru_cache(_CACHED_FILES_MAX)
def _content_digest(path: str, *version: int) -> str:
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _describe_table(table: pa.Table) -> list[Any]:
    """Describe the values of a table. Its pickle would also hold its chunks, and memory that belongs to no value."""
    columns = [
        [name, [*_describe_column(column)]] for name, column in zip(table.column_names, table.columns, strict=True)
    ]
    return [len(table), columns, table.schema.metadata or None]


def _describe_column(values: Any) -> Iterator[Any]:
    """Yield the type and the buffers of an array, without those of its nulls."""
    kind = values.type
    if isinstance(kind, pa.BaseExtensionType):
        yield str(kind) if isinstance(kind, pa.FixedShapeTensorType) else kind.extension_name
        yield kind.__arrow_ext_serialize__() if isinstance(kind, pa.ExtensionType) and not _is_own(kind) else None
        yield from _describe_column(pa.chunked_array([chunk.storage for chunk in values.chunks], kind.storage_type))
        return
    yield _digest(values.is_valid()) if values.null_count and not pa.types.is_null(kind) else len(values)
    values = values.drop_null() if values.null_count else values
    if pa.types.is_struct(kind):
        yield "struct"
        yield [[field.name, [*_describe_column(child)]] for field, child in zip(kind, values.flatten(), strict=True)]
    elif pa.types.is_list(kind) or pa.types.is_large_list(kind) or pa.types.is_fixed_size_list(kind):
        yield f"list {getattr(kind, 'list_size', '')}"
        yield _digest(pc.list_value_length(values))
        yield from _describe_column(pa.chunked_array([chunk.flatten() for chunk in values.chunks], kind.value_type))
    elif pa.types.is_dictionary(kind):
        yield str(kind)
        parts = (part for chunk in values.chunks for part in (chunk.indices, chunk.dictionary))
        yield [[*_describe_column(pa.chunked_array([part]))] for part in parts]
    elif kind in (pa.string(), pa.large_string(), pa.binary(), pa.large_binary()):
        yield str(kind)
        yield _digest(pc.binary_length(values))
        yield _digest(values.cast(pa.large_binary()))
    elif pa.types.is_primitive(kind) or pa.types.is_decimal(kind) or pa.types.is_fixed_size_binary(kind):
        yield str(kind)
        yield _digest(values)
    else:
        yield str(kind)
        yield values.to_pylist()


def _is_own(kind: pa.ExtensionType) -> bool:
    """Return whether an extension type is zmesh's, whose parameters follow from its values."""
    return bool(kind.extension_name.startswith("zmesh."))


def _digest(values: pa.ChunkedArray) -> str:
    """Return the digest of the data of an array without nulls, whose type is large_binary or has a fixed width."""
    digest = hashlib.sha256()
    for chunk in filter(len, values.cast(pa.uint8()).chunks if pa.types.is_boolean(values.type) else values.chunks):
        bounds = [chunk.offset, chunk.offset + len(chunk)]
        if pa.types.is_large_binary(chunk.type):
            start, end = np.frombuffer(chunk.buffers()[1], np.int64, bounds[1] + 1)[bounds]
        else:
            start, end = (bound * chunk.type.bit_width // 8 for bound in bounds)
        digest.update(memoryview(chunk.buffers()[-1] or b"")[start:end])
    return digest.hexdigest()
