"""Groups input records into the argument lists of jobs."""

import itertools
from collections.abc import Callable, Iterator
from typing import NamedTuple

from zmesh._base.dataclass import dataclass

from .inputs import Record
from .template import Template

# Linux's limit on the length of one argument. The whole command is passed to the shell as a single argument.
LINE_MAX = 131_071


class Command(NamedTuple):
    """The sequence number and arguments of one job."""

    number: int  # jobs are numbered from 1, in input order
    arguments: list[str]


@dataclass(slots=True, frozen=True)
class Grouping:
    """Settings that determine how many input records form one job."""

    # The number of records per job (-n, -N, -L), or None if no such flag was given. With 0, each job consumes one
    # record but receives no arguments.
    records_max: int | None = None
    # -X, -m, --xargs: pass as many records as fit on a command line.
    fill: bool = False
    spread: int = 1  # the final records, which do not fill a command line, are divided among this many jobs
    length_max: int = LINE_MAX
    # When resuming, tells whether an earlier run has done a job. That run may have had another `spread`.
    is_done: Callable[[Command], bool] | None = None


def group(records: Iterator[Record], grouping: Grouping, template: Callable[[], Template]) -> Iterator[Command]:
    """Yield the arguments of each job.

    The command template is obtained through a callback, because the template depends on the --header column names.
    """
    if grouping.fill:
        groups = _filled(records, grouping, template())
    elif grouping.records_max:
        groups = iter(lambda: list(itertools.islice(records, grouping.records_max)), [])
    else:
        groups = ([record] for record in records)
    for number, batch in enumerate(groups, 1):
        arguments = list(itertools.chain.from_iterable(batch)) if len(batch) > 1 else batch[0]
        yield Command(number, [] if grouping.records_max == 0 else arguments)


def _filled(records: Iterator[Record], grouping: Grouping, template: Template) -> Iterator[list[Record]]:
    """Yield groups of records that each fill a command line. Leftover records are divided among the job slots."""
    records_max = grouping.records_max or LINE_MAX
    batch: list[Record] = []
    length = fixed = template.length_without
    number = 1  # of the next job
    for record in records:
        added = sum(map(template.length_of, record))
        if batch and (length + added >= grouping.length_max or len(batch) == records_max):
            yield batch
            batch, length, number = [], fixed, number + 1
        batch.append(record)
        length += added
        if len(batch) == records_max and grouping.spread == 1:
            # The group is complete, so yield it now instead of blocking until the next record arrives.
            yield batch
            batch, length, number = [], fixed, number + 1
    per_job = min(records_max, -(-len(batch) // grouping.spread)) or 1
    if grouping.is_done is not None:
        per_job = _earlier_size(batch, number, per_job, grouping.is_done)
    yield from _divided(batch, per_job)


def _divided(records: list[Record], size: int) -> Iterator[list[Record]]:
    return (records[start : start + size] for start in range(0, len(records), size))


def _earlier_size(records: list[Record], number: int, default: int, is_done: Callable[[Command], bool]) -> int:
    """Return the number of leftover records per job with which a resumed run skips the most. Ties go to `default`."""

    def skipped(size: int) -> int:
        groups = enumerate(_divided(records, size), number)
        return sum(len(batch) for at, batch in groups if is_done(Command(at, list(itertools.chain(*batch)))))

    sizes = {-(-len(records) // slots) for slots in range(1, len(records) + 1)}
    return max((default, *sorted(sizes - {default})), key=skipped)
