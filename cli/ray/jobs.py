"""`ray job`. Scripts parse the lines that name a job, so these have Ray's wording."""

import secrets
import shlex
import sys
from collections.abc import Callable
from typing import Any

import click

from zmesh.exceptions import MeshError
from zmesh.job_submission import JobStatus, JobSubmissionClient

from ..jobs import print_output
from .options import ADDRESS, ignored, json_object, output_options, pop_runtime_env, runtime_env_options

_ID = click.argument("job_id")
_NO_WAIT = click.option("--no-wait", is_flag=True, help="Do not wait for the job to exit.")
_OUTCOMES = {JobStatus.SUCCEEDED: "succeeded", JobStatus.STOPPED: "was stopped", JobStatus.FAILED: "failed"}


def _common_options[F: Callable[..., Any]](command: F) -> F:
    ignored("jobs are not sent over HTTP", "--headers --verify")(command)
    return ADDRESS(output_options(command))


def _report(client: JobSubmissionClient, job_id: str) -> JobStatus:
    details = client.get_job_info(job_id)
    outcome = _OUTCOMES.get(details.status)
    click.echo(f"Job '{job_id}' {outcome}" if outcome else f"Status for job '{job_id}': {details.status}")
    if details.message and details.status not in (JobStatus.SUCCEEDED, JobStatus.STOPPED):
        click.echo(f"Status message: {details.message}")
    return details.status


def _follow(client: JobSubmissionClient, job_id: str) -> JobStatus:
    print_output(client._jobs, job_id, follow=True)
    click.echo()
    return _report(client, job_id)


@click.group()
def job() -> None:
    """Submit and manage jobs."""


@job.command()
@_common_options
@runtime_env_options
@click.option("--submission-id", "--job-id", help="ID of the job. Default: a random one.")
@click.option("--metadata-json", "metadata", type=json_object, help="Strings to store with the job.")
@click.option("--entrypoint-num-cpus", type=float, help="CPUs to reserve for the command.")
@click.option("--entrypoint-num-gpus", type=float, help="GPUs to reserve for the command.")
@click.option("--entrypoint-memory", type=int, help="Bytes of memory to reserve for the command.")
@click.option("--entrypoint-resources", type=json_object, help="Custom resources to reserve for the command.")
@ignored("select the node with --entrypoint-resources", "--entrypoint-label-selector")
@_NO_WAIT
@click.argument("entrypoint", nargs=-1, required=True, type=click.UNPROCESSED)
def submit(address: str | None, no_wait: bool, entrypoint: tuple[str, ...], **options: Any) -> None:
    """Run a command as a job, print its output, and exit with 1 if it fails."""
    runtime_env, client = pop_runtime_env(options), JobSubmissionClient(address)
    options["submission_id"] = options["submission_id"] or f"raysubmit_{secrets.token_hex(8)}"  # scripts grep for it
    try:
        job_id = client.submit_job(entrypoint=shlex.join(entrypoint), runtime_env=runtime_env, **options)
    except ValueError as error:
        raise MeshError(str(error)) from None
    click.echo(f"Job '{job_id}' submitted successfully")
    click.echo("".join(f"  ray job {verb} {shlex.quote(job_id)}\n" for verb in ("logs", "status", "stop")))
    if not no_wait and _follow(client, job_id) == JobStatus.FAILED:
        sys.exit(1)


@job.command()
@_common_options
@_ID
def status(address: str | None, job_id: str) -> None:
    """Show the state of a job."""
    _report(JobSubmissionClient(address), job_id)


@job.command()
@_common_options
@click.option("-f", "--follow", is_flag=True, help="Keep printing until the job exits.")
@_ID
def logs(address: str | None, job_id: str, follow: bool) -> None:
    """Print the output of a job."""
    client = JobSubmissionClient(address)
    if follow:
        _follow(client, job_id)
    else:
        print_output(client._jobs, job_id, follow=False)


@job.command("list")
@_common_options
def list_command(address: str | None) -> None:
    """List all jobs."""
    click.echo("[" + ",\n ".join(map(repr, JobSubmissionClient(address).list_jobs())) + "]")


@job.command()
@_common_options
@_NO_WAIT
@_ID
def stop(address: str | None, job_id: str, no_wait: bool) -> None:
    """Stop a job."""
    client = JobSubmissionClient(address)
    client.stop_job(job_id)
    if not no_wait:
        client._jobs.wait(job_id)
        _report(client, job_id)


@job.command()
@_common_options
@_ID
def delete(address: str | None, job_id: str) -> None:
    """Delete a finished job."""
    if not JobSubmissionClient(address)._jobs.find(job_id, delete=True).is_finished:
        raise MeshError(f"job {job_id} has not finished: stop it first with `ray job stop {job_id}`")
    click.echo(f"Job '{job_id}' deleted successfully")
