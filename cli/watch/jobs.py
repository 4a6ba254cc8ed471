"""The commands `zmesh job` and `zmesh run`: commands that outlive this one, and any two hosts."""

import contextlib
import json
import os
import shlex
import signal
import sys
from collections.abc import Callable
from typing import Any

import click

from zmesh.exceptions import ConfigError, MeshError, NodeDiedError

from .options import JSON, NODE, Duration
from .text import ago, table

_ID = click.argument("job_id", metavar="ID")
_ORDER = (
    click.option("--name", "called", default="", help="What to call it in lists."),
    click.option("--restarts", type=click.IntRange(min=0), default=0, help="Run it again so often if its host dies."),
    click.option("--num-cpus", type=click.FloatRange(min=0), default=1.0, show_default=True, help="CPUs it books."),
    click.option("--working-dir", metavar="DIR", help="Directory that travels along; else it runs in this one."),
    click.option("--node", "name", default="default", envvar="ZMESH_NODE", help="Which node of this host to ask."),
    click.argument("words", metavar="COMMAND...", nargs=-1, type=click.UNPROCESSED, required=True),
)
_WORDS = {"allow_interspersed_args": False}  # what follows the command is for it


def _ordered(function: Callable[..., Any]) -> Callable[..., Any]:
    for option in reversed(_ORDER):
        function = option(function)
    return function


def _jobs(name: str) -> Any:
    import zmesh
    from zmesh.jobs.client import Jobs

    zmesh.init(name)
    return Jobs()


def _submit(jobs: Any, called: str, words: Any, **order: Any) -> str:
    found: str = jobs.submit(words[0] if len(words) == 1 else shlex.join(words), name=called, **order)
    return found


@click.group()
def job() -> None:
    """Run commands that outlive this one, and any two hosts."""


@job.command(context_settings=_WORDS, short_help="Have a command run on some host.")
@_ordered
def submit(name: str, **order: Any) -> None:
    """Have COMMAND run on some host, and print the ID of the job once three hosts know it.

    A single word is given to the shell; several words are a program and its arguments.
    """
    click.echo(_submit(_jobs(name), **order))


@job.command("list")
@NODE
@JSON
def list_command(name: str, as_json: bool) -> None:
    """List jobs, the oldest first."""
    from zmesh.jobs.record import row

    rows = [row(record) for record in _jobs(name).all()]
    if as_json:
        click.echo(json.dumps(rows, indent=2))
        return
    shown = [
        (one["id"], one["state"], ago(one["submitted_s"]), one["name"] or one["command"], _why(one)) for one in rows
    ]
    click.echo(table(("ID", "STATE", "SUBMITTED", "COMMAND", "WHY"), shown))


def _why(row: dict[str, Any]) -> str:
    again = f"started again {row['attempt']} time(s)" if row["attempt"] else ""
    return "; ".join(filter(None, (row["why"], again)))


@job.command()
@_ID
@NODE
@click.option("-f", "--follow", is_flag=True, help="Go on with what comes, until the job ends.")
def logs(job_id: str, name: str, follow: bool) -> None:
    """Print what a job has written. Of a host that has died the last 64 KiB are left."""
    _print(_jobs(name), job_id, follow=follow)


def _print(jobs: Any, job_id: str, *, follow: bool, separate: bool = False) -> None:
    def tell(why: str) -> None:
        click.echo(f"zmesh: job {job_id} waits: {why}", err=True)

    merged = ((0, data) for data in jobs.output(job_id, follow=follow, tell=tell))
    for stream, data in jobs.streams(job_id, tell) if separate else merged:
        file = (sys.stdout, sys.stderr)[stream].buffer
        file.write(data)
        file.flush()


@job.command(short_help="Wait for the end of a job, and exit with its exit code.")
@_ID
@NODE
@click.option("--timeout", type=Duration(), metavar="TIME", help="For so long at most, e.g. 10m.")
def wait(job_id: str, name: str, timeout: float | None) -> None:
    """Wait for the end of a job, and exit with its exit code; 124 if it has not ended in time."""
    record = _jobs(name).wait(job_id, timeout)
    sys.exit(_code_of(record) if record.over else 124)


def _code_of(record: Any) -> int:
    """Return the exit code of a job that is over, and say why it failed."""
    if record.exit_code is None:
        click.echo(f"zmesh: job {record.job_id}: {record.why}", err=True)
        return 1
    return int(record.exit_code)


@job.command(short_help="End a job, with all that it started.")
@_ID
@NODE
def stop(job_id: str, name: str) -> None:
    """End a job: SIGTERM, and after 10 s SIGKILL, to all that it started. Waits for it."""
    jobs = _jobs(name)
    jobs.find(job_id, stop=True)
    click.echo(f"{job_id}: {jobs.wait(job_id).state}")


@job.command()
@_ID
@NODE
def delete(job_id: str, name: str) -> None:
    """Forget a job that has ended, with its output."""
    if not _jobs(name).find(job_id, delete=True).over:
        raise ConfigError(f"{job_id} has not ended: stop it first, with `zmesh job stop {job_id}`")


@click.command(context_settings=_WORDS)
@click.option("--detach", is_flag=True, help="Only submit it, and print its ID.")
@_ordered
def run(name: str, detach: bool, **order: Any) -> None:
    """Run COMMAND as a job on some host, show what it writes, and exit with its code.

    Ctrl-C stops it, and so does whatever else ends this command, but for SIGKILL.

    \b
    zmesh run --num-cpus 4 --restarts 3 -- python train.py
    """
    from zmesh.jobs.client import JobNotFoundError, new_id
    from zmesh.jobs.record import SEPARATE_STDERR

    jobs = _jobs(name)
    if detach:
        click.echo(_submit(jobs, **order))
        return
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:  # as below `nohup`
            signal.signal(number, _end)
    job_id = new_id()  # known before it is submitted, so that it can be stopped at any moment
    # If both streams go to one place, such as a terminal, a single descriptor keeps their exact order.
    separate = not os.path.sameopenfile(1, 2)
    try:
        _submit(jobs, job_id=job_id, metadata={SEPARATE_STDERR: "1"} if separate else {}, **order)
        click.echo(f"zmesh: this is job {job_id}; Ctrl-C stops it", err=True)
        _print(jobs, job_id, follow=True, separate=separate)
        code = _code_of(jobs.wait(job_id))
    except NodeDiedError:
        text = f"the node of this host died, and other hosts know the job: there, `zmesh job logs -f {job_id}` goes on"
        raise MeshError(text) from None
    except (SystemExit, BrokenPipeError) as end:
        with contextlib.suppress(JobNotFoundError):
            jobs.find(job_id, stop=True)
            jobs.wait(job_id, 15.0)
        if isinstance(end, SystemExit):
            raise
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)  # the reader has gone: for what the interpreter writes at its end
        code = 128 + signal.SIGPIPE
    sys.exit(code)


def _end(number: int, frame: object) -> None:
    signal.signal(number, signal.SIG_IGN)  # `timeout` sends it twice: nothing shall keep the job from being stopped
    raise SystemExit(128 + number)
