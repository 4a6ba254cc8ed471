"""Groups input records into the argument lists of jobs."""

import itertools
from collections.abc import Callable, Iterator
from typing import NamedTuple

from zmesh._base.dataclass import dataclass

from .inputs import Record
from .template import Template

LINE_MAX = 131_071  # Linux's limit for one argument, which here is the whole command passed to the shell


class Command(NamedTuple):
    """The sequence number and arguments of one job."""

    number: int  # from 1, in the order of the input
    arguments: list[str]


@dataclass(slots=True, frozen=True)
class Grouping:
    """Settings that determine how many input records form one job."""

    most: int | None = None  # -n, -N, -L; with 0, no argument is inserted into the command
    fill: bool = False  # -X, -m, --xargs: as many as a command line holds
    spread: int = 1  # the remainder of the input is distributed over this many jobs
    length_max: int = LINE_MAX


def group(records: Iterator[Record], how: Grouping, template: Callable[[], Template]) -> Iterator[Command]:
    """Yield the arguments of each job. `template` is called only after the argument names have been read."""
    if how.fill:
        groups = _filled(records, how, template())
    elif how.most:
        groups = iter(lambda: list(itertools.islice(records, how.most)), [])
    else:
        groups = ([record] for record in records)
    for number, found in enumerate(groups, 1):
        arguments = list(itertools.chain.from_iterable(found)) if len(found) > 1 else found[0]
        yield Command(number, [] if how.most == 0 else arguments)


def _filled(records: Iterator[Record], how: Grouping, template: Template) -> Iterator[list[Record]]:
    """Yield groups that fill a command line. The remainder of the input is distributed over the job slots."""
    most = how.most or LINE_MAX
    found: list[Record] = []
    length = fixed = template.length_without
    for record in records:
        more = sum(map(template.length_of, record))
        if found and (length + more >= how.length_max or len(found) == most):
            yield found
            found, length = [], fixed
        found.append(record)
        length += more
        if len(found) == most and how.spread == 1:  # it need not wait for the next line
            yield found
            found, length = [], fixed
    each = min(most, -(-len(found) // how.spread)) or 1
    yield from (found[at : at + each] for at in range(0, len(found), each))
