"""Presents an fsspec filesystem to Arrow, with literal paths, current listings and no hidden errors."""

from typing import Any

from pyarrow import PythonFile, fs

from zmesh._base.files import operations
from zmesh._base.urls import redact_client_logs

redact_client_logs()  # a worker imports this module to unpickle a filesystem


def as_arrow(filesystem: Any) -> Any:
    """Return an fsspec or Arrow filesystem as an Arrow one that takes paths literally."""
    if not isinstance(filesystem, fs.FileSystem):
        return fs.PyFileSystem(LiteralHandler(filesystem))
    if isinstance(filesystem, fs.SubTreeFileSystem):
        return fs.SubTreeFileSystem(filesystem.base_path, as_arrow(filesystem.base_fs))
    if type(getattr(filesystem, "handler", None)) is fs.FSSpecHandler:
        return as_arrow(filesystem.handler.fs)
    return filesystem


class LiteralHandler(fs.FSSpecHandler):  # type: ignore[misc]
    """Overrides the methods of Arrow's handler that expand patterns, hide errors or read cached listings."""

    def _current(self) -> Any:
        operations.forget_listings(self.fs)
        return self.fs

    def get_file_info(self, paths: list[str]) -> list[Any]:
        return [_file_info(path, operations.details(self._current(), path)) for path in paths]

    def get_file_info_selector(self, selector: Any) -> list[Any]:
        entries = operations.list_tree(self._current(), selector.base_dir, recursive=selector.recursive)
        if not entries:
            top = operations.details(self.fs, selector.base_dir)
            if top is None and not selector.allow_not_found:
                raise FileNotFoundError(selector.base_dir)
            if top is not None and top["type"] != "directory":
                raise NotADirectoryError(selector.base_dir)
        return [_file_info(path, entry) for path, entry in sorted(entries.items())]

    def delete_dir(self, path: str) -> None:
        operations.remove_tree(self._current(), path)

    def delete_dir_contents(self, path: str, missing_dir_ok: bool = False) -> None:
        if not path.strip("/"):
            raise ValueError("refusing to delete the contents of the root directory")
        for info in self.get_file_info_selector(fs.FileSelector(path, allow_not_found=missing_dir_ok)):
            self.delete_dir(info.path)

    def delete_file(self, path: str) -> None:
        operations.remove_file(self._current(), path)

    def move(self, src: str, dest: str) -> None:
        if src == dest:
            return
        if self._current().info(src)["type"] != "directory":
            operations.move_file(self.fs, src, dest)
            return
        self.create_dir(dest, recursive=True)
        for path in operations.list_tree(self.fs, src, recursive=False):
            self.move(path, f"{dest}/{path.rpartition('/')[2]}")
        self.delete_dir(src)

    def copy_file(self, src: str, dest: str) -> None:
        self._current().cp_file(src, dest)

    def open_input_file(self, path: str) -> Any:
        return PythonFile(self._current().open(path, mode="rb"), mode="r")

    open_input_stream = open_input_file


def _file_info(path: str, entry: dict[str, Any] | None) -> Any:
    if entry is None:
        return fs.FileInfo(path, fs.FileType.NotFound)
    if entry["type"] == "directory":
        return fs.FileInfo(path, fs.FileType.Directory)
    kind = fs.FileType.File if entry["type"] == "file" else fs.FileType.Unknown
    return fs.FileInfo(path, kind, size=entry["size"], mtime=operations.modification_time(entry))
