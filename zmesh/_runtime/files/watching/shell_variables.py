"""Notices when a task reads a variable of the program's shell that this host lacks, or has with another value.

Such variables are not sent, because they may be secrets, or paths that each host sets for itself. The job's
configuration has their checksums instead. Reads that a library makes on its own are ignored.
"""

import os
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from types import FrameType
from typing import Any

from zmesh._base.files import aws
from zmesh._base.observed_calls import notify
from zmesh._options.variables import describes_host
from zmesh._runtime.files.watching.callers import is_named_by_user
from zmesh._runtime.program.state import OF_INTERPRETER, checksum

_Environ: Any = type(os.environ)

_differing: dict[str, str | None] = {}  # this host's value of each variable that has not been reported yet
_listed: dict[str, str] = {}  # the very strings that the last iteration yielded for those
_reports: list[Callable[[str], None]] = []  # at most one


class _WatchedEnviron(_Environ):  # type: ignore[misc]
    """The class of `os.environ` while a variable differs."""

    def __getitem__(self, name: str) -> Any:
        # `dict(os.environ)` looks up each key that it has listed, which says nothing about its use.
        if name in _differing and name is not _listed.get(name):
            notify(_was_read, sys._getframe(1), name)
        return super().__getitem__(name)

    def __iter__(self) -> Iterator[str]:
        for name in super().__iter__():
            if name in _differing:
                _listed[name] = name
            yield name


def watch(checksums: Mapping[bytes, int], report: Callable[[str], None]) -> None:
    """Call `report` with the name of each variable that differs from the program's, when a task first reads it."""
    _differing.clear()
    _reports[:] = [report]
    conda_prefix = os.environb.get(b"CONDA_PREFIX")
    for name, theirs in checksums.items():
        value = os.environb.get(name)
        if value and conda_prefix and value.startswith(conda_prefix + b"/"):
            continue  # its activation has set the variable to the right path for this host
        if (value is None or checksum(value) != theirs) and not describes_host(os.fsdecode(name)):
            _differing[os.fsdecode(name)] = None if value is None else os.fsdecode(value)
    aws.note_host(_differing)
    if _differing and type(os.environ) is _Environ:
        os.environ.__class__ = _WatchedEnviron


def ignore(names: Iterable[str | bytes]) -> None:
    """Stop watching variables that the program or a runtime environment has set for its tasks."""
    for name in names:
        _differing.pop(os.fsdecode(name), None)
        aws.unsent.pop(os.fsdecode(name), None)
        aws.of_host.pop(os.fsdecode(name), None)


def check_interpreter() -> None:
    """Report the variables that this interpreter has read when it started. Call this after a task."""
    for name in _differing.keys() & OF_INTERPRETER:
        _notice(name, os.environ)


def check_command(text: str, variables: Mapping[str, str] | None) -> None:
    """Report the variables that a subprocess's command line or script mentions without setting them.

    Args:
        variables: Those of the subprocess, if it does not inherit them.
    """
    for name in _differing.keys() & set(re.findall(r"\w+", text)) - set(re.findall(r"(?<!\S)(\w+)=", text)):
        _notice(name, os.environ if variables is None else variables)


def _was_read(frame: FrameType, name: str) -> None:
    if is_named_by_user(frame, lambda text: name in text):
        _notice(name, os.environ)


def _notice(name: str, variables: Mapping[str, str]) -> None:
    own = _differing.pop(name, "")
    if variables.get(name) == own:  # otherwise a task has set it, or another thread has reported it
        _reports[0](name)
