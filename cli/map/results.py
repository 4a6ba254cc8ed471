"""--results: saves the output of each job in separate files, or as a row of a table."""

import csv
import itertools
import json
import os
import re
from collections.abc import Callable, Sequence
from pathlib import Path

from .arguments.template import Template
from .jobs.files import errors_with_path
from .jobs.task import Data, parts
from .reporting.joblog import HEADER, Entry, closing_on_error

NAME_BYTES_MAX = 255
_SPACE = re.compile(r"\s")
_NAME_ESCAPES = str.maketrans({"/": "\\_", "\\": "\\\\", "\t": "\\t", "\0": "\\0"})


class DirectoryResults:
    """--results DIR: one directory per job, containing the files stdout, stderr and seq."""

    def __init__(self, directory: str, names: Sequence[str]) -> None:
        self._directory, self._names = directory, names

    def add(self, entry: Entry, arguments: Sequence[str], out: Data, err: Data) -> None:
        """Write the files of a job."""
        named = [
            (self._names[index] if index < len(self._names) else str(index + 1), argument)
            for index, argument in enumerate(arguments)
        ]
        levels = itertools.chain.from_iterable(sorted(named) if self._names else named)
        folder = Path(self._directory, *(_truncated(_escaped(level)) for level in levels))
        _write_folder(entry, out, err, folder)
        if not arguments:
            # Jobs without arguments, such as --pipe jobs, all overwrite DIR/stdout, because scripts written for GNU
            # parallel expect that path. Also save each job's output in a directory named after the job number.
            _write_folder(entry, out, err, folder / str(entry.number))


def _escaped(text: str) -> str:
    return "\\.." if text == ".." else text.translate(_NAME_ESCAPES)


def _truncated(name: str) -> str:
    """Truncate a name to the file system's length limit."""
    return os.fsdecode(os.fsencode(name)[:NAME_BYTES_MAX])


class TemplateResults:
    """--results 'out_{1}': writes each job's output to one file, and its standard error to a matching .err file.

    A name that ends in / denotes a directory, which receives the same files that `DirectoryResults` writes.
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
        with errors_with_path(str(folder / name)), open(folder / name, "wb") as file:
            file.writelines(parts(data))
    seq.write_text(str(entry.number))


class TableResults:
    """--results FILE.csv or FILE.tsv: one row per job.

    `width` returns the largest number of arguments so far, which decides the number of columns. Shorter rows are
    padded. A later job with more arguments gets a longer row, so that every row ends with Stdout and Stderr.
    """

    def __init__(self, path: str, names: Sequence[str], mode: str, width: Callable[[], int] = int) -> None:
        # The file stays open until the process exits.
        self._file = open(path, mode, newline="", errors="surrogateescape")  # noqa: SIM115
        self._separator = "\t" if path.endswith(".tsv") else ","
        self._names = names
        self._has_header = self._file.seekable() and self._file.tell() > 0
        self._min_width, self._width = width, len(names)
        if self._has_header:
            with open(path, newline="", errors="surrogateescape") as file:
                header = next(csv.reader(file, delimiter=self._separator), [])
            self._width = max(0, len(header) - len(HEADER.split()) - 2)

    def add(self, entry: Entry, arguments: Sequence[str], out: Data, err: Data) -> None:
        """Write the row of a job."""
        if not self._has_header:
            self._has_header, self._width = True, max(self._width, self._min_width(), len(arguments))
            columns = [
                self._names[index] if index < len(self._names) else f"V{index + 1}" for index in range(self._width)
            ]
            self._write([*HEADER.rstrip("\n").split("\t"), *columns, "Stdout", "Stderr"])
        fields = (entry.number, entry.host, f"{entry.began:.3f}", f"{entry.seconds:.3f}", entry.sent, entry.received)
        padded = [*arguments, *[""] * (self._width - len(arguments))]
        texts = [entry.command, *padded, *_decoded(out, err)]
        with closing_on_error(self._file):
            self._write([*map(str, (*fields, entry.code, entry.signal)), *texts])
            self._file.flush()

    def _write(self, fields: Sequence[str]) -> None:
        """Write a row. Fields that contain whitespace are quoted too, as GNU parallel does."""
        quoted = (
            '"' + text.replace('"', '""') + '"'
            if self._separator in text or '"' in text or _SPACE.search(text)
            else text
            for text in fields
        )
        self._file.write(self._separator.join(quoted) + "\n")


class JsonResults:
    """--results FILE.json: writes one line of JSON per job.

    The keys are the column names of `TableResults`. The job's arguments are stored under the key "V".
    """

    def __init__(self, path: str, mode: str) -> None:
        self._file = open(path, mode)  # noqa: SIM115  # The file stays open until the process exits.

    def add(self, entry: Entry, arguments: Sequence[str], out: Data, err: Data) -> None:
        """Write the line of a job."""
        row = dict(
            zip([*HEADER.split(), "V", "Stdout", "Stderr"], (*entry, arguments, *_decoded(out, err)), strict=True)
        )
        with closing_on_error(self._file):
            print(json.dumps(row), file=self._file, flush=True)


def _decoded(*outputs: Data) -> list[str]:
    return [b"".join(parts(data)).decode(errors="surrogateescape") for data in outputs]


Results = DirectoryResults | TemplateResults | TableResults | JsonResults


def open_results(
    destination: str,
    names: Sequence[str],
    *,
    marker: str,
    append: bool,
    plus: bool = False,
    width: Callable[[], int] = int,
) -> Results:
    """Return the writer for a --results value. If `append` is true, rows are added to an existing table."""
    mode = "a" if append else "w"
    if destination.endswith((".csv", ".tsv")):
        return TableResults(destination, names, mode, width)
    if "{" in destination or marker in destination:
        return TemplateResults(
            Template(
                [destination], marker=marker, names=names, quoting="nothing", append=False, escape=_escaped, plus=plus
            )
        )
    return JsonResults(destination, mode) if destination.endswith(".json") else DirectoryResults(destination, names)
