"""Turns a `zmesh map` command line into a sequence of jobs."""

import itertools
import os
import pickle
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, BinaryIO

import zmesh
from zmesh._base.log import warn
from zmesh.exceptions import ConfigError

from .amounts import DEFAULT_MAX_SLOTS, parse_bytes
from .arguments.grouping import LINE_MAX, Command, Grouping, group
from .arguments.inputs import Inputs, ReadOptions, Source, read, source_files, split_command_line
from .arguments.template import SLOT, Template
from .jobs.files import copy_of
from .jobs.task import INLINE_BYTES, Data, FileRange, Task
from .runner import Job
from .settings import Settings

if TYPE_CHECKING:
    from .arguments.blocks import RecordFormat
    from .reporting.joblog import CompletedJobs, LoggedJob


_BLOCK_ARGUMENTS = [""]  # the argument list for --pipe and --pipepart jobs, which get their data on standard input
_ESCAPES = {"n": "\n", "t": "\t", "0": "\0", "r": "\r", "\\": "\\"}


class Plan:
    """Generates the jobs of a command line lazily.

    Args:
        words: The command and its argument sources.
        settings: The flags.
        slots: The number of jobs that run concurrently.
        on_idle: Called repeatedly while no input is ready, until it returns False.
    """

    def __init__(
        self, words: Sequence[str], settings: Settings, slots: int, on_idle: Callable[[], bool] = lambda: False
    ) -> None:
        self._settings, self._slots = settings, slots
        self.names: list[str] = []  # the column names from --header
        self.width = 0  # the largest number of arguments of a job so far
        is_resuming = settings.resume or settings.resume_failed or settings.retry_failed
        self._completed = _completed_jobs(settings) if is_resuming else None
        command, sources = split_command_line(words)
        self._files = source_files(settings.arg_file, sources)
        _check_placeholders(settings)
        pipe = settings.pipe or settings.pipe_part
        if pipe:
            has_arguments = any(source.words for source in sources)
            _check_pipe(settings, bool(command), has_arguments or bool(self._files and not settings.pipe_part))
        self._commands = iter(()) if pipe or settings.retry_failed else self._read(sources, on_idle)
        self._parse_templates(command, is_pipe=bool(pipe))

    def _parse_templates(self, command: Sequence[str], *, is_pipe: bool) -> None:
        """Parse the command, the tag and the names of files. The header must have been read."""
        settings = self._settings
        repeat = settings.context or settings.max_replace_args is not None or settings.max_lines is not None
        self.template = Template(
            command,
            marker=settings.replace,
            names=self.names,
            quoting="words" if settings.quote else "arguments",
            repeat=repeat and not settings.several,
            append=not is_pipe,
            plus=settings.plus,
        )
        tag = _expand_escapes(settings.tagstring) if settings.tagstring else "{}" if settings.tag else None
        self._tag = None if tag is None else self._unquoted_template(tag)
        self._input_files = [self._unquoted_template(name) for name in settings.transferfile]
        if settings.trc:
            self._input_files.append(self._unquoted_template(settings.replace))
        self._output_files = [self._unquoted_template(name) for name in (*settings.returned, *settings.trc)]
        if self.names:
            self._check_columns()
        if self.template.needs_job_count and is_pipe:
            raise ConfigError("{##} and {0#} cannot be used with --pipe or --pipepart")

    def _check_columns(self) -> None:
        """Raise a ConfigError if a placeholder names a column that the header lacks."""
        for template in (self.template, *filter(None, [self._tag]), *self._input_files, *self._output_files):
            beyond = [str(number) for number in template.numbers if number > len(self.names) and not self._is_grouped]
            for name in (*template.unexpanded, *beyond):
                raise ConfigError(
                    f"{{{name}}} is not a column; the header has {', '.join(map(repr, self.names))}. Check --colsep, "
                    f"and add --csv if the names are in quotes. To keep braces in the command, write {{ {name}}}"
                )

    def jobs(self) -> Iterator[Job]:
        """Return an iterator over the jobs."""
        settings = self._settings
        if settings.retry_failed:
            assert settings.joblog is not None
            from .reporting import joblog

            failed = joblog.failed(joblog.read(settings.joblog))
            if any(entry.sent for entry in failed):
                raise ConfigError(
                    "--retry-failed cannot rerun jobs of --pipe or --pipepart, because the job log does not record "
                    "their input: repeat the original command line with --resume-failed"
                )
            return (Job(entry.number, [], Task(entry.command)) for entry in failed)
        if settings.pipe_part:
            return self._pipepart_jobs()
        if settings.pipe:
            return self._pipe_jobs(sys.stdin.buffer if sys.stdin is not None else open(os.devnull, "rb"))
        return self._argument_jobs()

    def _unquoted_template(self, text: str) -> Template:
        marker, plus = self._settings.replace, self._settings.plus
        return Template([text], marker=marker, names=self.names, quoting="nothing", append=False, plus=plus)

    def _read(self, sources: Sequence[Source], on_idle: Callable[[], bool]) -> Iterator[Command]:
        """Return the arguments of each job."""
        settings = self._settings
        inputs = read_inputs(sources, settings, on_idle)
        self.names = inputs.names
        records_max = next(
            (n for n in (settings.max_args, settings.max_replace_args, settings.max_lines) if n is not None), None
        )
        is_spread = settings.context or settings.several
        may_overflow = bool(records_max and (settings.max_chars or (settings.max_args or 0) > 1))
        grouping = Grouping(
            records_max=records_max,
            fill=is_spread or settings.xargs or may_overflow,
            spread=self._slots if is_spread else 1,
            length_max=settings.max_chars or LINE_MAX,
            is_done=self._is_done if is_spread and self._completed is not None and self._completed.numbers() else None,
        )
        return group(inputs.records, grouping, lambda: self.template)

    def _argument_jobs(self) -> Iterator[Job]:
        """Yield a job for each group of arguments."""
        commands = self._commands
        if self._settings.shuf:
            commands = iter(shuffled(commands))
        templates = [self.template, *filter(None, [self._tag]), *self._input_files, *self._output_files]
        if any(template.needs_job_count for template in templates):
            listed = list(commands)
            commands = iter(listed)
            for template in templates:
                template.job_count = len(listed)
        if self._completed is not None and self._is_grouped:
            commands = self._reporting_other_groups(commands)
        for number, arguments in commands:
            self.width = max(self.width, len(arguments))
            text = self.template.fill(arguments, number)
            if "\0" in text:
                raise ConfigError(
                    f"the arguments of job {number} contain a NUL byte; use -0 for NUL-delimited input, or "
                    "--encoding utf-16"
                )
            if self._completed is not None and any(map(self._completed.take, self._as_logged(text))):
                continue
            task = self._with_files(Task(text), arguments, number)
            yield Job(number, arguments, task, tag=self._tag_of(arguments, number))

    @property
    def _is_grouped(self) -> bool:
        settings = self._settings
        counts = (settings.max_args, settings.max_replace_args, settings.max_lines)
        return settings.context or settings.several or settings.xargs or any((count or 0) > 1 for count in counts)

    def _reporting_other_groups(self, commands: Iterator[Command]) -> Iterator[Command]:
        """Yield the commands of a resumed run, and warn if one repeats arguments that another group has done."""
        from .reporting import joblog

        assert self._settings.joblog is not None
        entries = joblog.read(self._settings.joblog)
        done = {entry.number: entry.command for entry in entries if entry.command in (self._completed or ())}
        for command in commands:
            if command.number in done and not self._is_done(command) and self._overlaps(command, done[command.number]):
                # Equal arguments prove nothing if the logged job has only moved, so read the rest of the input.
                rest = [command, *commands]
                texts = {self.template.fill(arguments, number) for number, arguments in rest}
                gone = {text for text in done.values() if text in (self._completed or ()) and text not in texts}
                for later in rest:
                    earlier = done.get(later.number, "")
                    if earlier in gone and not self._is_done(later) and self._overlaps(later, earlier):
                        # This is no error, because groups may share an argument on purpose, such as a directory.
                        warn(
                            "map.regrouped",
                            f"job {later.number} repeats arguments that the job log has in another group. To "
                            "avoid that, resume with the same input and -n, -N, -L or -X as before",
                        )
                        break
                yield from rest
            else:
                yield command

    def _overlaps(self, command: Command, logged: str) -> bool:
        """Return whether a logged command has all fixed words of this one, and some of its arguments."""
        words = set(self.template.fill(command.arguments, command.number).split())
        fixed = words.intersection(self.template.fill(["\1"] * len(command.arguments), command.number).split())
        return fixed.issubset(logged.split()) and not (words - fixed).isdisjoint(logged.split())

    def _tag_of(self, arguments: Sequence[str], number: int) -> str:
        return "" if self._tag is None else self._tag.fill(arguments, number) + "\t"

    def _with_files(self, task: Task, arguments: Sequence[str], number: int) -> Task:
        """Return the task with its input files and the names of its output files."""
        if not (self._input_files or self._output_files):
            return task
        names = _file_names(self._input_files, arguments, number)
        files = {name: copy_of(name) for name in names if os.path.isfile(name)}
        for name in names:
            if name not in files:
                raise ConfigError(f"job {number} needs {name} for --transferfile or --trc, but that is not a file")
        outputs = _file_names(self._output_files, arguments, number)
        folders = tuple(filter(os.path.isdir, {*map(os.path.dirname, outputs)}))
        cleanup = self._settings.cleanup or bool(self._settings.trc)
        return task._replace(files=files, made=outputs, cleanup=cleanup, folders=folders)

    # Jobs for --pipe and --pipepart, which each process a block of standard input or of a file.

    @property
    def _record_format(self) -> "RecordFormat":
        from .arguments import blocks

        settings = self._settings
        start = os.fsencode(_unescape_separator(settings.recstart or ""))
        default_end = b"" if start else b"\n"
        end = default_end if settings.recend is None else os.fsencode(_unescape_separator(settings.recend))
        return blocks.RecordFormat(end=end, start=start, lines=settings.max_lines or 1)

    def _take_header(self, file: BinaryIO) -> tuple[bytes, BinaryIO]:
        """Read the header that is prepended to each block, and return (header, stream of the remaining data)."""
        from .arguments import blocks

        header = "1" if self._settings.header == ":" else self._settings.header or "0"
        if header.isdigit():
            return b"".join(file.readline() for _ in range(int(header))), file
        try:
            return blocks.take_header(file, re.compile(os.fsencode(header)))
        except re.error as error:
            raise ConfigError(f"--header {header} is not a valid regular expression: {error}") from None

    def _pipe_jobs(self, file: BinaryIO) -> Iterator[Job]:
        from .arguments import blocks

        records = self._record_format
        header, file = self._take_header(file)
        count = self._settings.max_replace_args or self._settings.max_args
        stream: Iterator[Any]  # of bytes or memoryviews
        if count:
            if not records.end + records.start:
                raise ConfigError("-N counts records, but with --recend '' the input has none: use --block instead")
            stream = blocks.by_count(file, count, records)
        else:
            size = parse_bytes(self._settings.block)
            if size < 1:
                raise ConfigError(f"--pipe --block {self._settings.block}: the block size must be at least 1 byte")
            if size > os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"):
                raise ConfigError(f"--pipe --block {self._settings.block}: a block must fit in memory; see --pipepart")
            stream = blocks.by_size(file, size, records)
        if self._settings.remove_rec_sep:
            stream = (records.without_separators(bytes(block)) for block in stream)
        if self._settings.round_robin:
            yield from self._block_jobs(_dealt(stream, self._slots, header), lambda hand: hand[0], lambda hand: hand[1])
            return
        if header:
            stream = (header + bytes(block) for block in stream)
        yield from self._block_jobs(stream, len, _stored)

    def _pipepart_jobs(self) -> Iterator[Job]:
        if self._settings.max_replace_args or self._settings.max_args or self._settings.max_lines:
            raise ConfigError("--pipepart splits by size, not by -N records or -L lines: use --block or --pipe")
        if not self._files:
            raise ConfigError("--pipepart requires a file to split: name it with -a FILE")
        ranges_by_file = [self._ranges_of(os.path.abspath(name)) for name in self._files]
        parts = itertools.chain(*ranges_by_file)
        yield from self._block_jobs(parts, lambda part: len(part.header) + part.length, lambda part: part)

    def _ranges_of(self, path: str) -> Iterator[FileRange]:
        from .arguments import blocks

        try:
            stat = os.stat(path)
        except OSError as error:
            raise ConfigError(f"--pipepart {path}: {error.strerror}") from None
        if not os.path.isfile(path):
            raise ConfigError(f"--pipepart {path}: not a regular file; use --pipe to read it from standard input")
        size = parse_bytes(self._settings.block.removeprefix("-"))
        # --block -N means N blocks for each concurrent job, so compute the size from the file's.
        if size and self._settings.block.startswith("-"):
            size = stat.st_size // (size * self._slots) + 1
        with open(path, "rb") as file:
            header, _ = self._take_header(file)
        ranges = blocks.parts(path, size, self._record_format, begin=len(header))
        return (FileRange(path, begin, length, stat.st_size, stat.st_mtime_ns, header) for begin, length in ranges)

    def _block_jobs[T](
        self, blocks: Iterable[T], size_of: Callable[[T], int], to_input: Callable[[T], Data | FileRange]
    ) -> Iterator[Job]:
        """Yield a job for each block that an earlier run has not done.

        Blocks are matched by number, because several blocks may have the same command. That is right only if the input
        is split as before, so a block that is missing from the log waits until the size of a later one confirms this.
        """
        logged = self._logged_blocks()
        last, held = max(logged, default=0), []
        for number, block in enumerate(blocks, 1):
            size, earlier = size_of(block), logged.get(number)
            if earlier is not None and earlier.sent not in (0, size):
                raise _other_blocks(f"block {number} has {size:,} bytes, but had {earlier.sent:,}")
            if earlier is None or not earlier.is_done:
                held.append(self._block_job(number, to_input(block), size))
            if earlier is not None or number > last:
                yield from held
                held = []
        if held:
            raise _other_blocks(f"there were at least {last:,} blocks, but now there are only {held[-1].number:,}")

    def _logged_blocks(self) -> "dict[int, LoggedJob]":
        """Return this command's logged jobs by number. If none is done, the input may be split in any way."""
        completed, logged = self._completed, {}
        if completed is not None:
            for number in completed.numbers():
                if job := completed.find(number, self._as_logged(self.template.fill(_BLOCK_ARGUMENTS, number))):
                    logged[number] = job
        return logged if any(job.is_done for job in logged.values()) else {}

    def _is_done(self, command: Command) -> bool:
        """Return whether a resumed run would skip this job."""
        forms = self._as_logged(self.template.fill(command.arguments, command.number))
        return any(form in (self._completed or ()) for form in forms)

    def _as_logged(self, command: str) -> Iterable[str]:
        """Return every form in which an earlier run could have logged a command, one for each value of `{%}`."""
        if SLOT not in command:
            return (command,)
        return (command.replace(SLOT, str(slot)) for slot in range(1, max(self._slots, DEFAULT_MAX_SLOTS) + 1))

    def _block_job(self, number: int, stdin: Data | FileRange, sent: int) -> Job:
        task = self._with_files(
            Task(self.template.fill(_BLOCK_ARGUMENTS, number), given=stdin), _BLOCK_ARGUMENTS, number
        )
        return Job(number, [], task, sent=sent, tag=self._tag_of(_BLOCK_ARGUMENTS, number))


def _stored(block: bytes | memoryview) -> Data:
    # Unlike bytes, a PickleBuffer passes through the object store without an extra copy.
    return bytes(block) if len(block) <= INLINE_BYTES else [zmesh.put(pickle.PickleBuffer(block))]


def _dealt(blocks: Iterable[bytes | memoryview], count: int, header: bytes) -> list[tuple[int, Data]]:
    """Deal the blocks to `count` jobs in turn. Return the size and the stored input of each job that gets any."""
    sizes: dict[int, int] = {}
    stored: dict[int, list[Any]] = {}
    unstored: dict[int, bytearray] = {}
    for job, block in zip(itertools.cycle(range(count)), blocks):
        if job not in sizes:
            sizes[job], stored[job], unstored[job] = len(header), [], bytearray(header)
        sizes[job] += len(block)
        unstored[job] += block
        if len(unstored[job]) > INLINE_BYTES:
            stored[job].append(zmesh.put(pickle.PickleBuffer(unstored[job])))
            unstored[job] = bytearray()
    for job, rest in unstored.items():
        stored[job] += [zmesh.put(bytes(rest))] if rest else []
    return [(size, stored[job]) for job, size in sizes.items()]


def _other_blocks(difference: str) -> ConfigError:
    return ConfigError(
        f"cannot resume, because the input is not split as in the job log: {difference}. Give the same input and "
        "--block as before; with --block -N, also set -j to the earlier number of job slots, which defaults to the "
        "mesh's CPUs"
    )


def read_inputs(sources: Sequence[Source], settings: Settings, on_idle: Callable[[], bool] = lambda: False) -> Inputs:
    """Read the input records, split according to flags such as --delimiter, --colsep and --header."""
    delimiter = "\0" if settings.null else _expand_escapes(settings.delimiter) if settings.delimiter else None
    columns = "\t" if settings.colsep is None and settings.header is not None else settings.colsep
    if settings.csv:
        columns = _expand_escapes(settings.colsep or ",")
        if len(columns) != 1 or columns in '"\r\n' or delimiter is not None:
            raise ConfigError("--csv needs a single character in --colsep, and cannot be used with -0 or --delimiter")
    is_python = settings.py is not None or settings.call is not None
    options = ReadOptions(
        delimiter=None if delimiter is None else os.fsencode(delimiter),
        columns=columns,
        is_csv=settings.csv,
        encoding=settings.encoding,
        trim=settings.trim or ("n" if settings.colsep is None or settings.csv else "lr"),
        header=settings.header is not None,
        linked=settings.link,
        skip_empty=settings.no_run_if_empty or (is_python and (settings.json or settings.header is not None)),
        decoded=is_python,
        on_idle=on_idle,
    )
    return read([*(Source(file=name) for name in settings.arg_file), *sources], options)


def _file_names(templates: Sequence[Template], arguments: Sequence[str], number: int) -> tuple[str, ...]:
    """Expand file name templates for a job. If `{}` stands for several arguments, each argument produces one name."""
    names: list[str] = []
    for template in templates:
        groups = [arguments] if template.has_positions or not arguments else [[argument] for argument in arguments]
        names += [template.fill(values, number) for values in groups]
    return tuple(filter(None, dict.fromkeys(names)))


def shuffled[T](items: Iterable[T]) -> list[T]:
    """Return the items in random order."""
    import random

    result = list(items)
    random.Random().shuffle(result)
    return result


def _expand_escapes(text: str) -> str:
    """Expand the escapes in --delimiter or --tagstring, such as `\\t` and octal byte values."""
    text = re.sub(r"\\([ntr])", lambda match: _ESCAPES[match[1]], text)
    return re.sub(r"\\([0-7]{3}|[0-7])", lambda match: os.fsdecode(bytes([int(match[1], 8) & 255])), text)


def _unescape_separator(text: str) -> str:
    return re.sub(r"\\([nt0r\\])", lambda match: _ESCAPES[match[1]], text)


def _check_placeholders(settings: Settings) -> None:
    if not settings.replace:
        raise ConfigError("-I requires a non-empty placeholder, e.g. -I @")
    names = (settings.results or "", *settings.transferfile, *settings.returned, *settings.trc)
    if any("{%}" in name for name in names):
        raise ConfigError(
            "{%} cannot be used in the names of a job's files, because many jobs share a slot: use the job number {#}"
        )


def _check_pipe(settings: Settings, has_command: bool, has_arguments: bool) -> None:
    """Refuse what cannot be combined with --pipe or --pipepart."""
    if not has_command:
        raise ConfigError("--pipe needs a command that reads its standard input, e.g. zmesh map --pipe wc -l")
    if has_arguments:
        raise ConfigError(
            "--pipe and --pipepart pass blocks to jobs, not arguments: --pipe splits standard input, and "
            "--pipepart -a FILE splits a file"
        )
    if settings.csv or settings.encoding:
        raise ConfigError("--csv and --encoding apply to arguments, but --pipe and --pipepart pass on bytes")
    if settings.round_robin and settings.pipe_part:
        raise ConfigError("--round-robin cannot be used with --pipepart: use --block -1 for one job per slot")


def _completed_jobs(settings: Settings) -> "CompletedJobs":
    """Read the job log of the run that is resumed."""
    if not settings.joblog:
        raise ConfigError("--resume, --resume-failed and --retry-failed require a job log: add --joblog FILE")
    if settings.retry_failed and not os.path.exists(settings.joblog.removeprefix("+")):
        raise ConfigError(f"--retry-failed: the job log {settings.joblog} does not exist")
    if settings.retry_failed and (settings.results or settings.transferfile or settings.returned or settings.trc):
        raise ConfigError(
            "--retry-failed cannot be used with --results or file transfers, because the job log does not "
            "record arguments: give the arguments again and use --resume-failed"
        )
    from .reporting import joblog

    return joblog.CompletedJobs(joblog.read(settings.joblog), rerun_failed=not settings.resume)
