"""What lies in a folder of kept results: how much of each function, and what goes when it takes too much room."""

import os

from zmesh._dataclass import dataclass
from zmesh.exceptions import ConfigError
from zmesh.memo.calls import MARK, mark_of
from zmesh.memo.folder import File, Folder
from zmesh.options.limits import MEMO_VARIABLE


@dataclass(slots=True)
class Kept:
    """The results of one function: how many, their bytes, and when one was last used, in seconds since 1970."""

    function: str
    results: int
    nbytes: int
    used_s: float


def folder_at(path: str | None) -> Folder:
    """Return the folder at a path, by default the one that the environment names.

    Raises:
        ConfigError: there is no such folder, or it was not made by `memo=`.
    """
    path = path or os.environ.get(MEMO_VARIABLE)
    if not path:
        raise ConfigError(f"name the folder of the results, or set {MEMO_VARIABLE}")
    folder = Folder(path)
    if mark_of(folder, make=False) is None:
        raise ConfigError(f"{folder} is no folder of memo=: it has no file {MARK}")
    return folder


def listed(folder: Folder) -> list[Kept]:
    """Return what is kept of each function, the largest first."""
    found: dict[str, Kept] = {}
    for file in _results(folder):
        one = found.setdefault(file.name.partition("/")[0], Kept(file.name.partition("/")[0], 0, 0, 0.0))
        one.results += 1
        one.nbytes += file.nbytes
        one.used_s = max(one.used_s, file.used_s)
    return sorted(found.values(), key=lambda one: (-one.nbytes, one.function))


def trim(folder: Folder, nbytes_max: int) -> tuple[int, int]:
    """Remove the results that were not used for longest, until the others fit. Return (how many, their bytes)."""
    folder.tidy()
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
    return [file for file in folder.files() if file.name != MARK]
