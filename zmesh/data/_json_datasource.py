"""Internal classes of Ray Data that libraries build on. `zmesh as-ray` provides them under Ray's module names."""

from collections.abc import Iterator, Mapping
from typing import Any

import pyarrow as pa
from pyarrow import json

from zmesh.data._types import Paths
from zmesh.data.datasource import FileBasedDatasource


class DefaultFileMetadataProvider:
    """A placeholder for Ray's default file listing. Custom providers are not supported."""


class ArrowJSONDatasource(FileBasedDatasource):
    """Reads JSON lines with the types that Arrow infers for each file."""

    def __init__(
        self,
        paths: Paths,
        *,
        arrow_json_args: Mapping[str, Any] | None = None,
        meta_provider: DefaultFileMetadataProvider | None = None,
        **options: Any,
    ) -> None:
        if meta_provider is not None and type(meta_provider) is not DefaultFileMetadataProvider:
            raise TypeError("a custom meta_provider is not supported; choose files with paths or partition_filter")
        super().__init__(paths, **options)
        self.arrow_json_args = dict(arrow_json_args or {})
        self.read_options = self.arrow_json_args.pop("read_options", json.ReadOptions(use_threads=False))

    def _read_stream(self, f: pa.NativeFile, path: str) -> Iterator[pa.Table]:
        if content := f.read():
            yield json.read_json(pa.BufferReader(content), self.read_options, **self.arrow_json_args)
