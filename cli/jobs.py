"""`zmesh job` and `zmesh run`: submit and manage jobs, whose records survive the loss of any two hosts."""

import contextlib
import json
import os
import shlex
import signal
import stat
import sys
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

import click

from zmesh import _system
from zmesh.exceptions import ConfigError, MeshError, NodeDiedError

from .formatting import ago, plain, size, table
from .options import JSON, NODE, Duration, Size

if TYPE_CHECKING:
    from zmesh._jobs.client import Jobs
    from zmesh._jobs.record import Record

_SILENT_BYTES_MAX = 1 << 20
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
        "--num-gpus",
        type=click.FloatRange(min=0),
        default=0.0,
        metavar="N",
        help="Number of GPUs to reserve for the job, which then sees only those.",
    ),
    click.option("--memory", type=Size(), metavar="SIZE", help="Memory to reserve for the job, e.g. 8G."),
    click.option(
        "--working-dir",
        metavar="DIR",
        help="Run the job in a copy of DIR. Default: the current directory, copied if the job's host lacks it.",
    ),
    click.option(
        "--share",
        multiple=True,
        metavar="DIR",
        help="Take DIR with the job too, like those in ZMESH_SHARE. May be repeated.",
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


def _submit(
    jobs: "Jobs", job_name: str, words: tuple[str, ...], num_gpus: float, memory: int | None, **options: Any
) -> str:
    command = words[0] if len(words) == 1 else shlex.join(words)
    resources = {"GPU": num_gpus, "memory": memory or 0}
    return jobs.submit(command, name=job_name, resources=resources, progress=_progress, **options)


@contextlib.contextmanager
def _progress(label: str, nbytes: int) -> Iterator[Callable[[int], None]]:
    """Show a bar on a terminal. Elsewhere, only a transfer that may take a while gets a line."""
    if nbytes < (1 if sys.stderr.isatty() else _SILENT_BYTES_MAX):
        yield lambda done: None
        return
    with click.progressbar(
        length=nbytes, label=plain(f"zmesh: {label}, {size(nbytes)}"), file=sys.stderr, width=0
    ) as bar:
        yield bar.update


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
    from zmesh.watch.watch import Watch

    rows = [job_record.row(record) for record in _jobs(name).all()]
    if as_json:
        click.echo(json.dumps(rows, indent=2))
        return
    names = Watch().names()
    cells = [
        (
            *(row["id"], row["state"], names.get(row["node"]) or "-", ago(row["submitted_s"])),
            *(row["name"] or row["command"], _why_column(row)),
        )
        for row in rows
    ]
    click.echo(table(("ID", "STATE", "NODE", "SUBMITTED", "COMMAND", "WHY"), cells))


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


@job.command(short_help="Download the files that a job has changed.")
@_ID
@NODE
def fetch(job_id: str, name: str) -> None:
    """Download what a finished job has changed in its copies of your directories.

    If you have changed any of those files since, all of them go into a new folder, and the command exits with 1. If
    this machine lacks the job's directory, they go into the current one.
    """
    from zmesh._jobs.client import JobNotFoundError
    from zmesh._jobs.record import IN_PLACE

    try:
        record = _jobs(name).find(job_id)
    except JobNotFoundError:
        if (is_complete := _fetch(job_id)) is None:  # files outlast their job's record
            raise
    else:
        if not record.is_finished:
            raise ConfigError(f"job {job_id} has not finished: wait for it with `zmesh job wait {job_id}`")
        upload = record.order.upload
        if upload is not None and all(directory.state == IN_PLACE for directory in upload.directories):
            _note(f"there is nothing to fetch: the job has run in {upload.root} itself")
            return
        if (is_complete := _fetch(job_id, record)) is None:
            raise MeshError(
                f"no running host has files of job {job_id}: they were fetched already, its host is down, or that host "
                "has your very directories"
            )
        if record.exit_code != 0:
            _note(f"the job is {record.state}, so its files may be incomplete")
    sys.exit(not is_complete)


def _fetch(job_id: str, record: "Record | None" = None, node: str = "") -> bool | None:
    """Fetch a job's files. Return whether those of its last attempt are in place, or None if no host has a copy."""
    from zmesh._base.plural import plural, some
    from zmesh._jobs import downloads

    upload, last_attempt = (None, None) if record is None else (record.order.upload, record.attempt)
    fetched = downloads.fetch(job_id, upload, _progress, node, last_attempt if node else None)
    if fetched is None:
        return None
    if fetched.obstacles:
        _note(f"none of your files was changed, because {some(fetched.obstacles)}")
        _note(f"all that the job has written is in {fetched.directory}")
    elif fetched.written:
        _note(f"fetched {plural(len(fetched.written), 'file')} into {fetched.directory}")
    if fetched.deleted:
        _note(f"the job has deleted {some(fetched.deleted)}")
    if not (is_last := last_attempt in (None, fetched.attempt)):
        _note(f"these are the files of attempt {fetched.attempt + 1}, which was interrupted")
    return is_last and not fetched.obstacles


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
    from zmesh._jobs import downloads

    if not (record := _jobs(name).find(job_id, delete=True)).is_finished:
        raise ConfigError(f"job {job_id} has not finished: stop it first with `zmesh job stop {job_id}`")
    if downloads.may_have_files(record) and (hosts := downloads.remove(job_id)):
        click.echo(f"zmesh: files of the job may stay on {', '.join(hosts)}; see `zmesh leftovers`", err=True)


@click.command(context_settings=_COMMAND_SETTINGS)
@click.option("--detach", is_flag=True, help="Submit the job, print its ID and exit.")
@_submit_options
def run(name: str, detach: bool, **options: Any) -> None:
    """Run COMMAND as a job, stream its output, and exit with its exit code.

    The job is stopped if this command is interrupted by Ctrl-C or terminated by anything other than SIGKILL. It takes
    the current directory with it, and what it changes there is downloaded when it ends, as by `zmesh job fetch`.

    \b
    zmesh run --num-cpus 4 --restarts 3 -- python train.py
    """
    from zmesh._api import internal
    from zmesh._jobs import downloads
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
        exit_code = _finish(job_id, jobs.wait(job_id), advice)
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
            if downloads.may_have_files(jobs.wait(job_id, 15.0)):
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


def _finish(job_id: str, record: "Record", advice: str) -> int:
    """Fetch the files of a job that has ended, and return the exit code of `run`."""
    from zmesh._jobs import downloads
    from zmesh._jobs.record import EMPTY

    exit_code = _exit_code(record)
    if not (downloads.may_have_files(record) and record.started_s and record.order.upload):
        return exit_code
    try:
        is_complete = _fetch(job_id, record, record.node)
    except NodeDiedError:
        raise
    except MeshError as error:
        _note(f"{error}; {advice}")
        return exit_code or 1
    if exit_code and is_complete and any(one.state == EMPTY for one in record.order.upload.directories):
        _note(
            f"the job had no files of {record.order.upload.root}, which is not shared: use a subdirectory, or --share"
        )
    return exit_code or int(is_complete is False)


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
