"""Reports the disk usage of a cache folder per function, and evicts the least recently used results."""

import os

from zmesh._base.dataclass import dataclass
from zmesh._memo.calls import MARKER_FILE, read_marker
from zmesh._memo.folder import File, Folder
from zmesh._options.limits import MEMO_VARIABLE
from zmesh.exceptions import ConfigError


@dataclass(slots=True)
class FunctionUsage:
    """The cached results of one function: their number, their size in bytes, and their last use as a Unix timestamp."""

    function: str
    results: int
    nbytes: int
    used_s: float


def open_folder(path: str | None) -> Folder:
    """Open the cache folder at a path, by default the one in ZMESH_MEMO.

    Raises:
        ConfigError: The folder does not exist, or was not created by `memo=`.
    """
    path = path or os.environ.get(MEMO_VARIABLE)
    if not path:
        raise ConfigError(f"no cache folder given: pass one, or set {MEMO_VARIABLE}")
    folder = Folder(path)
    if read_marker(folder, create=False) is None:
        raise ConfigError(f"{folder} is not a memo= cache folder: it has no {MARKER_FILE} file")
    return folder


def summarize(folder: Folder) -> list[FunctionUsage]:
    """Return the usage of each function, largest first."""
    found: dict[str, FunctionUsage] = {}
    for file in _results(folder):
        one = found.setdefault(file.name.partition("/")[0], FunctionUsage(file.name.partition("/")[0], 0, 0, 0.0))
        one.results += 1
        one.nbytes += file.nbytes
        one.used_s = max(one.used_s, file.used_s)
    return sorted(found.values(), key=lambda one: (-one.nbytes, one.function))


def trim(folder: Folder, nbytes_max: int) -> tuple[int, int]:
    """Remove the least recently used results until the rest fit in `nbytes_max`. Return (count, bytes) removed."""
    folder.remove_partial_files()
    files = sorted(_results(folder), key=lambda file: file.used_s)
    left = sum(file.nbytes for file in files)
    count = freed = 0
    for file in files:
        if left - freed <= nbytes_max:
            break
        folder.remove(file.name)
        count += 1
        freed += file.nbytes
    return count, freed


def _results(folder: Folder) -> list[File]:
    return [file for file in folder.files() if file.name != MARKER_FILE]
