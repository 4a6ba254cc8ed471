"""`zmesh job` and `zmesh run`: submit and manage jobs, whose records survive the loss of any two hosts."""

import contextlib
import json
import os
import shlex
import signal
import stat
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import click

from zmesh import _system
from zmesh.exceptions import ConfigError, MeshError, NodeDiedError

from .formatting import ago, plain, table
from .options import JSON, NODE, Duration

if TYPE_CHECKING:
    from zmesh._jobs.client import Jobs
    from zmesh._jobs.record import Record

_ID = click.argument("job_id", metavar="ID")
_SUBMIT_OPTIONS = (
    click.option(
        "--name", "job_name", default="", metavar="NAME", help="Name to show in job listings. Default: the command."
    ),
    click.option(
        "--restarts",
        type=click.IntRange(min=0),
        default=0,
        metavar="N",
        show_default=True,
        help="Restart the job up to N times if its host fails.",
    ),
    click.option(
        "--num-cpus",
        type=click.FloatRange(min=0),
        default=1.0,
        show_default=True,
        metavar="N",
        help="Number of CPUs to reserve for the job.",
    ),
    click.option(
        "--working-dir",
        metavar="DIR",
        help="Upload DIR and run the job in it. Default: the current path. A machine without a node uploads that if "
        "the job's host lacks it.",
    ),
    click.option(
        "--node",
        "name",
        default="default",
        envvar="ZMESH_NODE",
        metavar="NAME",
        show_default=True,
        help="Node to submit the job through: a name on this host, or HOST:PORT of a member.",
    ),
    click.argument("words", metavar="COMMAND...", nargs=-1, type=click.UNPROCESSED, required=True),
)
_COMMAND_SETTINGS = {"allow_interspersed_args": False}  # options after COMMAND belong to it


def _submit_options(function: Callable[..., Any]) -> Callable[..., Any]:
    for option in reversed(_SUBMIT_OPTIONS):
        function = option(function)
    return function


def _jobs(name: str) -> "Jobs":
    from zmesh._api import internal
    from zmesh._jobs.client import Jobs

    internal.init_for_any_python(name)
    return Jobs()


def _submit(jobs: "Jobs", job_name: str, words: tuple[str, ...], **options: Any) -> str:
    command = words[0] if len(words) == 1 else shlex.join(words)
    return jobs.submit(command, name=job_name, returns_files=True, on_upload=_note, **options)


def _note(line: str) -> None:
    click.echo(plain(f"zmesh: {line}"), err=True)


@click.group()
def job() -> None:
    """Submit and manage jobs.

    A job is a command that keeps running after the submitting process exits. Its record survives the loss of any two
    hosts.
    """


@job.command(context_settings=_COMMAND_SETTINGS, short_help="Submit a command as a job.")
@_submit_options
def submit(name: str, **options: Any) -> None:
    """Submit COMMAND as a job.

    Prints the job ID once the job is recorded on three hosts (or on all, if there are fewer). A single word is passed
    to the shell; several words are treated as a program and its arguments.
    """
    click.echo(_submit(_jobs(name), **options))


@job.command("list")
@NODE
@JSON
def list_command(name: str, as_json: bool) -> None:
    """List jobs, oldest first."""
    from zmesh._jobs import record as job_record

    rows = [job_record.row(record) for record in _jobs(name).all()]
    if as_json:
        click.echo(json.dumps(rows, indent=2))
        return
    cells = [
        (row["id"], row["state"], ago(row["submitted_s"]), row["name"] or row["command"], _why_column(row))
        for row in rows
    ]
    click.echo(table(("ID", "STATE", "SUBMITTED", "COMMAND", "WHY"), cells))


def _why_column(row: dict[str, Any]) -> str:
    restarts = f"started again {row['attempt']} time(s)" if row["attempt"] else ""
    return "; ".join(filter(None, (row["why"], restarts)))


@job.command()
@_ID
@NODE
@click.option("-f", "--follow", is_flag=True, help="Keep printing new output until the job finishes.")
def logs(job_id: str, name: str, follow: bool) -> None:
    """Print a job's output.

    If the job's host has died, only the last 64 KiB are available.
    """
    print_output(_jobs(name), job_id, follow=follow)


def print_output(jobs: "Jobs", job_id: str, *, follow: bool, consume: bool = False) -> None:
    """Print a job's output. With `consume`, stderr stays separate, and the host may discard what was printed."""

    def report_pending(why: str) -> None:
        click.echo(f"zmesh: job {job_id} is waiting: {why}", err=True)

    merged = ((0, data) for data in jobs.output(job_id, follow=follow, on_pending=report_pending))
    for stream, data in jobs.streams(job_id, report_pending) if consume else merged:
        file = (sys.stdout, sys.stderr)[stream].buffer
        file.write(data)
        file.flush()


@job.command(short_help="Wait for a job and exit with its exit code.")
@_ID
@NODE
@click.option(
    "--timeout", type=Duration(), metavar="TIME", help="Stop waiting after TIME, e.g. 10m. Default: no limit."
)
def wait(job_id: str, name: str, timeout: float | None) -> None:
    """Wait for a job to finish, and exit with its exit code, or with 124 on timeout."""
    record = _jobs(name).wait(job_id, timeout)
    sys.exit(_exit_code(record) if record.is_finished else 124)


@job.command(short_help="Copy the files that a job has written to this machine.")
@_ID
@NODE
def fetch(job_id: str, name: str) -> None:
    """Copy the files that a finished job has written into the directory that was uploaded for it.

    This applies to jobs from a machine without a node. Files that you have changed since are never overwritten. If this
    machine lacks that directory, the files go into the current one.
    """
    from zmesh._jobs.client import JobNotFoundError

    try:
        record = _jobs(name).find(job_id)
    except JobNotFoundError:
        if (is_complete := _fetch(job_id)) is None:  # files outlast their job's record
            raise
    else:
        if not record.is_finished:
            raise ConfigError(f"job {job_id} has not finished: wait for it with `zmesh job wait {job_id}`")
        if (is_complete := _fetch(job_id, record)) is None:
            raise MeshError(
                f"no running host has files of job {job_id}: they were fetched already, its host is down, or it ran in "
                "a directory of that host"
            )
        if record.exit_code != 0:
            click.echo(f"zmesh: the job is {record.state}, so its files may be incomplete", err=True)
    sys.exit(not is_complete)


def _fetch(
    job_id: str, record: "Record | None" = None, node: str = "", *, allows_conflicts: bool = False
) -> bool | None:
    """Fetch a job's files. Return whether all have arrived, or None if no host has its directory."""
    from zmesh._api import job_files
    from zmesh._base.plural import plural

    if record is None:
        fetched = job_files.fetch(job_id)
    else:
        root = record.order.upload.root if record.order.upload else ""
        fetched = job_files.fetch(
            job_id, record.attempt, record.order.submitted_s, node, root, has_succeeded=record.exit_code == 0
        )
    if fetched is None:
        return None
    if fetched.files:
        click.echo(f"zmesh: fetched {plural(fetched.files, 'file')} into {fetched.directory}", err=True)
    for note in fetched.notes:
        _note(note)
    return fetched.has_all and (allows_conflicts or not fetched.has_conflicts)


def _may_have_files(record: "Record") -> bool:
    return record.order.upload is not None and bool(record.started_s or record.earlier)


def _exit_code(record: "Record") -> int:
    """Return the exit code of a finished job. If it has none, print the reason and return 1."""
    if record.exit_code is None:
        click.echo(f"zmesh: job {record.job_id}: {record.why}", err=True)
        return 1
    return record.exit_code


@job.command(short_help="Stop a job and all of its processes.")
@_ID
@NODE
def stop(job_id: str, name: str) -> None:
    """Stop a job and wait for it to exit.

    All of its processes receive SIGTERM, followed by SIGKILL after 10 s.
    """
    jobs = _jobs(name)
    jobs.find(job_id, stop=True)
    click.echo(f"{job_id}: {jobs.wait(job_id).state}")


@job.command()
@_ID
@NODE
def delete(job_id: str, name: str) -> None:
    """Delete a finished job, its output and unfetched files."""
    from zmesh._api import job_files

    if not (record := _jobs(name).find(job_id, delete=True)).is_finished:
        raise ConfigError(f"job {job_id} has not finished: stop it first with `zmesh job stop {job_id}`")
    if _may_have_files(record) and (hosts := job_files.remove(job_id)):
        click.echo(f"zmesh: files of the job may stay on {', '.join(hosts)}; see `zmesh leftovers`", err=True)


@click.command(context_settings=_COMMAND_SETTINGS)
@click.option("--detach", is_flag=True, help="Submit the job, print its ID and exit.")
@_submit_options
def run(name: str, detach: bool, **options: Any) -> None:
    """Run COMMAND as a job, stream its output, and exit with its exit code.

    The job is stopped if this command is interrupted by Ctrl-C or terminated by anything other than SIGKILL. On a
    machine without a node, the files that it writes in an uploaded directory come back when it ends.

    \b
    zmesh run --num-cpus 4 --restarts 3 -- python train.py
    """
    from zmesh._api import internal
    from zmesh._jobs.client import JobNotFoundError, new_id

    jobs = _jobs(name)
    if detach:
        click.echo(_submit(jobs, **options))
        return
    for signal_number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(signal_number) != signal.SIG_IGN:  # respect `nohup`
            signal.signal(signal_number, _exit_on_signal)
    job_id = new_id()  # chosen before the submission, so that a signal can stop the job at any moment
    # If both streams go to one place, such as a terminal, a single descriptor keeps their exact order.
    has_separate_stderr = not os.path.sameopenfile(1, 2)
    is_remote = bool(internal.node_info().relay)
    advice = f"run `zmesh job fetch {job_id}` for any files that are still on its host"
    try:
        _submit(jobs, job_id=job_id, is_followed=True, has_separate_stderr=has_separate_stderr, **options)
        click.echo(f"zmesh: submitted job {job_id}; press Ctrl-C to stop it", err=True)
        print_output(jobs, job_id, follow=True, consume=True)
        exit_code = _finish(job_id, jobs.wait(job_id), advice, allows_conflicts=options["working_dir"] is not None)
    except NodeDiedError:
        if is_remote:
            raise MeshError(
                f"this machine has lost contact with the mesh, which does not stop the job. Once it is back, run "
                f"`zmesh job logs -f {job_id}` and `zmesh job fetch {job_id}`"
            ) from None
        text = (
            f"the node on this host died, but other hosts have a record of the job: run `zmesh job logs -f {job_id}` "
            "on one of them to keep following it"
        )
        raise MeshError(text) from None
    except (SystemExit, BrokenPipeError) as error:
        with contextlib.suppress(JobNotFoundError):
            jobs.find(job_id, stop=True)
            if _may_have_files(jobs.wait(job_id, 15.0)):
                with contextlib.suppress(OSError):  # the terminal or the reader may be gone
                    os.write(2, f"zmesh: the job has ended; {advice}\n".encode())
        if isinstance(error, SystemExit):
            raise
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)  # the reader is gone: silence the interpreter's final flush
        exit_code = 128 + signal.SIGPIPE
    if _has_input():
        click.echo(
            "zmesh: a job gets no standard input, so it was not read. Use a file, or `zmesh map --pipe`", err=True
        )
    sys.exit(exit_code)


def _finish(job_id: str, record: "Record", advice: str, *, allows_conflicts: bool) -> int:
    """Fetch the files of a job that has ended, and return the exit code of `run`."""
    exit_code = _exit_code(record)
    if _may_have_files(record) and record.started_s:
        is_complete = _fetch(job_id, record, record.node, allows_conflicts=allows_conflicts)
        if is_complete is None:
            click.echo("zmesh: any files that the job has written stay on its host", err=True)
        elif not is_complete:
            click.echo(f"zmesh: not all of the job's files are in place; {advice}", err=True)
            exit_code = exit_code or 1
    return exit_code


def _has_input() -> bool:
    """Return whether standard input is a pipe or file with unread data."""
    try:
        status = os.fstat(0)
        if stat.S_ISREG(status.st_mode):
            return status.st_size > 0 and os.lseek(0, 0, os.SEEK_CUR) == 0
        return stat.S_ISFIFO(status.st_mode) and _system.unread_bytes(0) > 0
    except OSError:
        return False


def _exit_on_signal(signal_number: int, frame: object) -> None:
    signal.signal(signal_number, signal.SIG_IGN)  # `timeout` sends it twice, which must not interrupt stopping the job
    raise SystemExit(128 + signal_number)
