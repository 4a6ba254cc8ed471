"""Collects the hidden entries of the home directory that this process's calls name by an absolute path.

Hosts have their own hidden entries, which is right for the caches of libraries. Nothing on the disk tells those from
a program's data, but the program passes the paths of its data around. The fence covers these; see
docs/internals/share.md.
"""

import os
import re
import sys
from collections.abc import Iterable
from types import ModuleType
from typing import Any

ENTRIES_MAX = 200
VALUE_BYTES_MAX = 16 * 1024  # of a value's pickle that are searched

_HOME = os.path.abspath(os.path.expanduser("~"))
# An entry is in the home directory itself, or in one of those that all applications use.
_ENTRY = re.escape(os.fsencode(_HOME)) + rb"/(\.(?:(?:cache|config|local/share|local/state)/)?[\w.+@-]+)"
# Each host has its own of these, even if the program names them: the caches of libraries, and a login's credentials.
_OF_HOSTS = frozenset(
    "cache config local huggingface torch torch_extensions matplotlib numba pip uv keras triton nv jax zmesh "  # noqa: SIM905
    "ssh aws azure gcloud kube docker netrc gitconfig".split()
)

named: list[str] = []  # only ever grows
_seen: set[bytes] = set()


def note(data: bytes, end: int = VALUE_BYTES_MAX) -> None:
    """Collect the entries that the beginning of a pickle names. Thread-safe."""
    if data.find(b"/.", 0, end) < 0:
        return
    for name in re.compile(_ENTRY).findall(data, 0, end):
        if name not in _seen and len(_seen) < ENTRIES_MAX:
            _seen.add(name)
            if not _is_of_hosts(path := os.path.join(_HOME, os.fsdecode(name))):
                named.append(path)


def _is_of_hosts(path: str) -> bool:
    """Return whether each host has its own: a known cache, or a path in the environment, which calls may be given."""
    if os.path.basename(path).strip(".") in _OF_HOSTS or not os.path.basename(path).strip("."):
        return True
    settings = [*os.environ.values(), sys.prefix, sys.base_prefix, *map(str, sys.path)]
    return any(re.search(re.escape(path) + r"(?![\w.+@-])", setting) for setting in settings)


def reduce_path(path: Any) -> Any:
    """Pickle a `pathlib` path as usual. Its pickle has the names one by one, where `note` would miss them."""
    reduced = path.__reduce__()
    if "/." in (text := "/".join(reduced[1])):
        note(os.fsencode(text))
    return reduced


def note_globals(modules: Iterable[ModuleType]) -> None:
    """Collect the entries that the variables of these modules name. Tasks may use those without being sent them."""
    path_class = getattr(sys.modules.get("pathlib"), "PosixPath", str)
    for module in modules:
        for name, value in vars(module).copy().items():
            if type(value) in (str, path_class) and not str(name).startswith("__"):
                text = str(value)
                note((_HOME + text[1:] if text.startswith("~/") else text).encode(errors="replace"))
