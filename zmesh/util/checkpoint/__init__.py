"""States in files, to go on from after a crash: of a program, a task or an actor."""

import logging
import os
import urllib.parse
from typing import Any

from zmesh.exceptions import ConfigError
from zmesh.memo.folder import Folder
from zmesh.options.limits import check_whole, is_text

_log = logging.getLogger("zmesh.checkpoint")


class Store:
    """A folder of states. Any thread, any number of processes; it may be passed to tasks and actors.

    A state is there whole or not at all, whatever happens while it is written.

    Args:
        path: a directory or a URL. All hosts that use it must reach it. It is made when something is saved.
        keep: how many states of a name are kept, the latest ones.

    Raises:
        ConfigError: the path or `keep` is invalid, or fsspec, which URLs need, is not installed.

    Example:
        >>> import tempfile
        >>> store = zmesh.util.checkpoint.Store(tempfile.mkdtemp())
        >>> done, total = store.load("sum", default=(0, 0))
        >>> for number in range(done, 4):
        ...     total += number
        ...     _ = store.save("sum", (number + 1, total))
        >>> store.load("sum")
        (4, 6)
    """

    def __init__(self, path: str | os.PathLike[str], keep: int = 2) -> None:
        check_whole("keep", keep)
        self._folder = Folder(path)
        self._keep = keep

    def save(self, name: str, value: Any, step: int | None = None) -> int:
        """Save a state, and return its step. Older states than the last `keep` are removed.

        Args:
            name: what it is the state of.
            value: anything that can be pickled, without ObjectRefs.
            step: a whole number from 0 on; by default one more than that of the last state. States with a higher step
                are removed: the program has gone back.

        Raises:
            SerializationError: the value cannot be pickled.
            OSError: it cannot be written. The states before it are still there.
            ConfigError: a newer release of zmesh saved the last state of this name.
        """
        before = self.steps(name)
        if before:
            self._folder.check_format(self._file(name, before[-1]))
        if step is None:
            step = before[-1] + 1 if before else 0
        check_whole("step", step, 0)
        self._folder.write(self._file(name, step), value)
        earlier = [one for one in before if one < step]
        for one in (*earlier[: max(0, len(earlier) + 1 - self._keep)], *(one for one in before if one > step)):
            self._folder.remove(self._file(name, one))
        return step

    def load(self, name: str, default: Any = None) -> Any:
        """Return the last state of a name; `default` if there is none. Damaged ones are passed over, with a warning.

        Raises:
            ConfigError: a newer release of zmesh saved it.
            OSError: the folder cannot be read.
        """
        tried: set[int] = set()
        # Listed anew after each failure: another process may have saved later states, and removed this one.
        while steps := [step for step in self.steps(name) if step not in tried]:
            file = self._file(name, steps[-1])
            found = self._folder.read(file)
            if found is not None:
                return found[0]
            tried.add(steps[-1])
            if self._folder.has(file):
                _log.warning("the state %s is damaged, and is passed over", self._folder.describe(file))
        return default

    def steps(self, name: str) -> list[int]:
        """Return the steps of the states that are there, in order."""
        return sorted(int(file) for file in self._folder.names(_folder_of(name)) if file.isdecimal())

    def delete(self, name: str) -> None:
        """Remove all states of a name."""
        self._folder.remove(_folder_of(name))

    def _file(self, name: str, step: int) -> str:
        return f"{_folder_of(name)}/{step:012d}"

    def __repr__(self) -> str:
        return f"Store({str(self._folder)!r}, keep={self._keep})"


def _folder_of(name: str) -> str:
    if not is_text(name) or not name:
        raise ConfigError(f"the name of a state must be a text, not {name!r}")
    return urllib.parse.quote(name, safe=" ").replace(".", "%2E")
