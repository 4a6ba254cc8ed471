"""--results: saves the output of each job in separate files, or as a row of a table."""

import itertools
import json
import os
import re
from collections.abc import Sequence
from pathlib import Path

from .arguments.template import Template
from .jobs.task import Data, parts
from .reporting.joblog import HEADER, Entry, naming, writing

NAME_BYTES_MAX = 255
_SPACE = re.compile(r"\s")
_IN_NAMES = str.maketrans({"/": "\\_", "\\": "\\\\", "\t": "\\t", "\0": "\\0"})


class DirectoryResults:
    """--results DIR: one directory per job, containing the files stdout, stderr and seq."""

    def __init__(self, directory: str, names: Sequence[str]) -> None:
        self._directory, self._names = directory, names

    def add(self, entry: Entry, arguments: Sequence[str], out: Data, err: Data) -> None:
        """Write the files of a job."""
        named = [(self._names[at] if at < len(self._names) else str(at + 1), one) for at, one in enumerate(arguments)]
        levels = itertools.chain.from_iterable(sorted(named) if self._names else named)
        folder = Path(self._directory, *(_cut(_escaped(level)) for level in levels))
        _write_folder(entry, out, err, folder)


def _escaped(text: str) -> str:
    return "\\.." if text == ".." else text.translate(_IN_NAMES)


def _cut(name: str) -> str:
    """Truncate a name to the file system's length limit."""
    return os.fsdecode(os.fsencode(name)[:NAME_BYTES_MAX])


class TemplateResults:
    """--results 'out_{1}': one file per job, with its standard error next to it in a .err file.

    A name that ends in / is a directory, laid out as by `DirectoryResults`.
    """

    def __init__(self, template: Template) -> None:
        self._template = template

    def add(self, entry: Entry, arguments: Sequence[str], out: Data, err: Data) -> None:
        """Write the files of a job."""
        name = self._template.fill(arguments, entry.number)
        path = Path(name)
        if name.endswith("/"):
            _write_folder(entry, out, err, path)
            return
        path.parent.mkdir(parents=True, exist_ok=True)
        _write_files(entry, {path.name: out, f"{path.name}.err": err}, path.with_name(f"{path.name}.seq"), path.parent)


def _write_folder(entry: Entry, out: Data, err: Data, folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    _write_files(entry, {"stdout": out, "stderr": err}, folder / "seq", folder)


def _write_files(entry: Entry, files: dict[str, Data], seq: Path, folder: Path) -> None:
    for name, data in files.items():
        with naming(str(folder / name)), open(folder / name, "wb") as file:
            file.writelines(parts(data))
    seq.write_text(str(entry.number))


class TableResults:
    """--results FILE.csv or FILE.tsv: one row per job."""

    def __init__(self, path: str, names: Sequence[str], mode: str) -> None:
        self._file = open(path, mode, newline="", errors="surrogateescape")  # noqa: SIM115  # for the run
        self._between = "\t" if path.endswith(".tsv") else ","
        self._names = names
        self._begun = self._file.seekable() and self._file.tell() > 0

    def add(self, entry: Entry, arguments: Sequence[str], out: Data, err: Data) -> None:
        """Write the row of a job."""
        if not self._begun:
            self._begun = True
            columns = [self._names[at] if at < len(self._names) else f"V{at + 1}" for at in range(len(arguments))]
            self._write([*HEADER.rstrip("\n").split("\t"), *columns, "Stdout", "Stderr"])
        fields = (entry.number, entry.host, f"{entry.began:.3f}", f"{entry.seconds:.3f}", entry.sent, entry.received)
        said = _texts(out, err)
        with writing(self._file):
            self._write([*map(str, (*fields, entry.code, entry.signal)), entry.command, *arguments, *said])
            self._file.flush()

    def _write(self, fields: Sequence[str]) -> None:
        """Write a row. Fields that contain whitespace are quoted too, as GNU parallel does."""
        shown = (
            '"' + text.replace('"', '""') + '"' if self._between in text or '"' in text or _SPACE.search(text) else text
            for text in fields
        )
        self._file.write(self._between.join(shown) + "\n")


class JsonResults:
    """--results FILE.json: one JSON line per job, with the columns of `TableResults`. "V" holds the arguments."""

    def __init__(self, path: str, mode: str) -> None:
        self._file = open(path, mode)  # noqa: SIM115  # as long as we run

    def add(self, entry: Entry, arguments: Sequence[str], out: Data, err: Data) -> None:
        """Write the line of a job."""
        row = dict(zip([*HEADER.split(), "V", "Stdout", "Stderr"], (*entry, arguments, *_texts(out, err)), strict=True))
        with writing(self._file):
            print(json.dumps(row), file=self._file, flush=True)


def _texts(*written: Data) -> list[str]:
    return [b"".join(parts(data)).decode(errors="surrogateescape") for data in written]


Results = DirectoryResults | TemplateResults | TableResults | JsonResults


def open_results(where: str, names: Sequence[str], *, marker: str, more: bool) -> Results:
    """Return the writer that the value of --results selects. With `more`, an existing table is appended to."""
    mode = "a" if more else "w"
    if where.endswith((".csv", ".tsv")):
        return TableResults(where, names, mode)
    if "{" in where or marker in where:
        return TemplateResults(
            Template([where], marker=marker, names=names, quoting="nothing", append=False, escape=_escaped)
        )
    return JsonResults(where, mode) if where.endswith(".json") else DirectoryResults(where, names)
