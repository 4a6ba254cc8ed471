"""Which jobs a command line of `zmesh map` asks for."""

import itertools
import os
import pickle
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import BinaryIO, TypeVar

import zmesh
from zmesh.exceptions import ConfigError

from .amounts import AS_MANY, size_of
from .arguments import blocks
from .arguments.grouping import LINE_MAX, Command, Grouping, group
from .arguments.inputs import Inputs, Reading, Source, read, split_command_line
from .arguments.template import SLOT, Template
from .jobs.files import copy_of
from .jobs.task import INLINE_BYTES, Data, Part, Task
from .runner import Job
from .settings import Settings
from .shown import joblog

T = TypeVar("T")

_NOTHING = [""]  # stands where an argument would, in the command of a block
_ESCAPES = {"n": "\n", "t": "\t", "0": "\0", "r": "\r", "\\": "\\"}


class Plan:
    """All jobs of a command line, made as they are asked for.

    Args:
        slots: how many jobs run at once.
        meanwhile: called, as long as it returns True, while there is no input to read.
    """

    def __init__(
        self, words: Sequence[str], given: Settings, slots: int, meanwhile: Callable[[], bool] = lambda: False
    ) -> None:
        self._given, self._slots = given, slots
        self.names: list[str] = []  # of the arguments
        self._done = None
        if given.resume or given.resume_failed or given.retry_failed:
            if not given.joblog:
                raise ConfigError("what was done stands in a log: name it with --joblog FILE")
            if given.retry_failed and not os.path.exists(given.joblog.removeprefix("+")):
                raise ConfigError(f"--retry-failed: there is no log {given.joblog}")
            if given.retry_failed and (given.results or given.transferfile or given.returned or given.trc):
                raise ConfigError("files need the arguments, which no log has: give them again, with --resume-failed")
            self._done = joblog.Done(joblog.read(given.joblog), failed_again=not given.resume)
        command, sources = split_command_line(words)
        self._files = [*given.arg_file, *(one.file for one in sources if one.file is not None)]
        if not given.replace:
            raise ConfigError("-I needs a text that stands for the argument, e.g. -I @")
        if any("{%}" in name for name in (given.results or "", *given.transferfile, *given.returned, *given.trc)):
            raise ConfigError("{%} cannot name the files of a job: many jobs have the same slot. {#} is its number")
        pipe = given.pipe or given.pipe_part
        if pipe and not command:
            raise ConfigError("--pipe needs a command that reads its standard input, e.g. zmesh map --pipe wc -l")
        if (pipe and any(one.words for one in sources)) or (given.pipe and not given.pipe_part and self._files):
            raise ConfigError(
                "jobs get blocks, not arguments: --pipe cuts up standard input, --pipepart -a FILE a file"
            )
        self._commands = iter(()) if pipe or given.retry_failed else self._read(sources, meanwhile)
        repeat = given.context or given.max_replace_args is not None or given.max_lines is not None
        self.template = Template(
            command,
            marker=given.replace,
            names=self.names,
            quoting="words" if given.quote else "arguments",
            repeat=repeat and not given.several,
            append=not pipe,
        )
        tag = _printed(given.tagstring) if given.tagstring else "{}" if given.tag else None
        self._tag = None if tag is None else self._plain(tag)
        self._needed = [self._plain(name) for name in (*given.transferfile, *([given.replace] if given.trc else []))]
        self._made = [self._plain(name) for name in (*given.returned, *given.trc)]

    def jobs(self) -> Iterator[Job]:
        """Yield them."""
        given = self._given
        if given.retry_failed:
            assert given.joblog is not None
            return (Job(one.number, [], Task(one.command)) for one in joblog.failed(joblog.read(given.joblog)))
        if given.pipe_part:
            return self._parts()
        if given.pipe:
            return self._blocks(sys.stdin.buffer if sys.stdin is not None else open(os.devnull, "rb"))
        return self._each()

    def _plain(self, text: str) -> Template:
        return Template([text], marker=self._given.replace, names=self.names, quoting="nothing", append=False)

    def _read(self, sources: Sequence[Source], meanwhile: Callable[[], bool]) -> Iterator[Command]:
        """Return the arguments of each job."""
        given = self._given
        found = read_inputs(sources, given, meanwhile)
        self.names = found.names
        most = next((n for n in (given.max_args, given.max_replace_args, given.max_lines) if n is not None), None)
        shared = given.context or given.several
        grouping = Grouping(
            most=most,
            fill=shared or given.xargs or bool(most and (given.max_chars or (given.max_args or 0) > 1)),
            spread=self._slots if shared else 1,
            length_max=given.max_chars or LINE_MAX,
        )
        return group(found.records, grouping, lambda: self.template)

    def _each(self) -> Iterator[Job]:
        """Yield a job for each group of arguments."""
        commands, warned = self._commands, False
        if self._given.shuf:
            commands = iter(shuffled(commands))
        for number, arguments in commands:
            text = self.template.fill(arguments, number)
            if "\0" in text:
                if not warned:
                    warned = True
                    print(
                        "zmesh: a zero byte can be in no command: it became \\0. -0 reads what ends with one",
                        file=sys.stderr,
                    )
                arguments = [one.replace("\0", "\\0") for one in arguments]
                text = self.template.fill(arguments, number)
            if self._done is not None and any(map(self._done.take, self._as_logged(text))):
                continue
            task = self._with_files(Task(text), arguments, number)
            yield Job(number, arguments, task, tag=self._tag_of(arguments, number))

    def _tag_of(self, arguments: Sequence[str], number: int) -> str:
        return "" if self._tag is None else self._tag.fill(arguments, number) + "\t"

    def _with_files(self, task: Task, arguments: Sequence[str], number: int) -> Task:
        """Return a task with the files that it needs, and the names of those that it makes."""
        if not (self._needed or self._made):
            return task
        names = _names(self._needed, arguments, number)
        files = {name: copy_of(name) for name in names if os.path.isfile(name)}
        for name in names:
            if name not in files:
                print(f"zmesh: job {number} runs without {name}, which is no file here", file=sys.stderr)
        made = _names(self._made, arguments, number)
        folders = tuple(filter(os.path.isdir, {*map(os.path.dirname, made)}))
        cleanup = self._given.cleanup or bool(self._given.trc)
        return task._replace(files=files, made=made, cleanup=cleanup, folders=folders)

    # Blocks of standard input, or of a file.

    @property
    def _records(self) -> blocks.Records:
        given = self._given
        start = os.fsencode(_unescape(given.recstart or ""))
        end = os.fsencode(_unescape(given.recend)) if given.recend is not None else b"" if start else b"\n"
        return blocks.Records(end=end, start=start, lines=given.max_lines or 1)

    def _take_header(self, file: BinaryIO) -> tuple[bytes, BinaryIO]:
        """Read what each block begins with; returns also the file that has the rest."""
        header = "1" if self._given.header == ":" else self._given.header or "0"
        if header.isdigit():
            return b"".join(file.readline() for _ in range(int(header))), file
        try:
            return blocks.take_header(file, re.compile(os.fsencode(header)))
        except re.error as error:
            raise ConfigError(f"--header {header} is no regular expression: {error}") from None

    def _blocks(self, file: BinaryIO) -> Iterator[Job]:
        records = self._records
        header, file = self._take_header(file)
        count = self._given.max_replace_args or self._given.max_args
        found: Iterator[bytes | memoryview]
        if count:
            if not records.end + records.start:
                raise ConfigError("-N counts records, and --recend '' has none: use --block")
            found = blocks.by_count(file, count, records)
        else:
            size = size_of(self._given.block)
            if size < 1:
                raise ConfigError(f"--pipe --block {self._given.block}: a block has 1 byte at least")
            if size > os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"):
                raise ConfigError(f"--pipe --block {self._given.block}: a block has to fit into memory; see --pipepart")
            found = blocks.by_size(file, size, records)
        numbered: Iterator[tuple[int, bytes | memoryview]] = enumerate(found, 1)
        for number, block in numbered:
            if self._was_done(number):
                continue
            if self._given.remove_rec_sep or header:
                block = header + (records.bare(bytes(block)) if self._given.remove_rec_sep else bytes(block))
            # A buffer, other than bytes, is written to the store and read there without a copy between.
            small = len(block) <= INLINE_BYTES
            data: Data = bytes(block) if small else [zmesh.put(pickle.PickleBuffer(block))]
            yield self._block_job(number, data, len(block))

    def _parts(self) -> Iterator[Job]:
        if self._given.max_replace_args or self._given.max_args or self._given.max_lines:
            raise ConfigError("--pipepart cuts by size, not by -N records or -L lines: use --block, or --pipe")
        if not self._files:
            raise ConfigError("--pipepart cuts up a file: name it with -a FILE")
        each = [self._parts_of(os.path.abspath(name)) for name in self._files]
        for number, part in enumerate(itertools.chain(*each), 1):
            if not self._was_done(number):
                yield self._block_job(number, part, len(part.header) + part.length)

    def _parts_of(self, path: str) -> Iterator[Part]:
        try:
            found = os.stat(path)
        except OSError as error:
            raise ConfigError(f"--pipepart {path}: {error.strerror}") from None
        if not os.path.isfile(path):
            raise ConfigError(f"--pipepart {path}: that is no regular file; --pipe reads anything, as standard input")
        size = size_of(self._given.block)
        if size < 0:
            size = found.st_size // (-size * self._slots) + 1
        with open(path, "rb") as file:
            header, _ = self._take_header(file)
        places = blocks.parts(path, size, self._records, begin=len(header))
        return (Part(path, begin, length, found.st_size, found.st_mtime_ns, header) for begin, length in places)

    def _was_done(self, number: int) -> bool:
        """Return whether a block was done before: the commands of all are alike, so its number counts."""
        done = self._done
        return done is not None and any(
            done.has(number, one) for one in self._as_logged(self.template.fill(_NOTHING, number))
        )

    def _as_logged(self, command: str) -> Iterable[str]:
        """Return what a log may have for a command: `{%}` is a number there, of a run that may have had another -j."""
        if SLOT not in command:
            return (command,)
        return (command.replace(SLOT, str(slot)) for slot in range(1, max(self._slots, AS_MANY) + 1))

    def _block_job(self, number: int, given: Data | Part, sent: int) -> Job:
        task = self._with_files(Task(self.template.fill(_NOTHING, number), given=given), _NOTHING, number)
        return Job(number, [], task, sent=sent, tag=self._tag_of(_NOTHING, number))


def read_inputs(sources: Sequence[Source], given: Settings, meanwhile: Callable[[], bool] = lambda: False) -> Inputs:
    """Return the arguments, as the flags say that they are to be read."""
    delimiter = "\0" if given.null else _printed(given.delimiter) if given.delimiter else "\n"
    columns = "\t" if given.colsep is None and given.header is not None else given.colsep
    is_python = given.py is not None or given.call is not None
    how = Reading(
        delimiter=os.fsencode(delimiter),
        columns=columns,
        trim=given.trim or ("n" if given.colsep is None else "lr"),
        header=given.header is not None,
        linked=given.link,
        skip_empty=given.no_run_if_empty or (is_python and (given.json or given.header is not None)),
        decoded=is_python,
        meanwhile=meanwhile,
    )
    return read([*(Source(file=name) for name in given.arg_file), *sources], how)


def _names(templates: Sequence[Template], arguments: Sequence[str], number: int) -> tuple[str, ...]:
    """Return the files of a job: where `{}` stands for several arguments, one for each."""
    names: list[str] = []
    for one in templates:
        each = [arguments] if one.has_positions or not arguments else [[argument] for argument in arguments]
        names += [one.fill(some, number) for some in each]
    return tuple(filter(None, dict.fromkeys(names)))


def shuffled(items: Iterable[T]) -> list[T]:
    """Return all, in random order."""
    import random

    kept = list(items)
    random.shuffle(kept)
    return kept


def _printed(text: str) -> str:
    """Return what a text for --delimiter or --tagstring means: a tab for `\\t`, and a byte for its octal digits."""
    text = re.sub(r"\\([ntr])", lambda found: _ESCAPES[found[1]], text)
    return re.sub(r"\\([0-7]{3}|[0-7])", lambda found: os.fsdecode(bytes([int(found[1], 8) & 255])), text)


def _unescape(text: str) -> str:
    return re.sub(r"\\([nt0r\\])", lambda found: _ESCAPES[found[1]], text)
