"""Ray's job submission API, implemented with zmesh jobs. See docs/operations/jobs.md."""

import asyncio
import enum
import os
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from zmesh import lifecycle
from zmesh._api import cluster, internal
from zmesh._api import functions as api
from zmesh._base.log import warn
from zmesh._base.urls import redact, redacted_repr
from zmesh._jobs import downloads
from zmesh._jobs.client import POLL_INTERVAL_S, Jobs, check_id, check_variables
from zmesh._jobs.record import Record
from zmesh._options import environments
from zmesh._options.init import check_others
from zmesh._version import __version__
from zmesh.exceptions import ConfigError


class JobStatus(enum.StrEnum):
    """The state of a job."""

    PENDING = "PENDING"
    RUNNING = "RUNNING"
    STOPPED = "STOPPED"
    SUCCEEDED = "SUCCEEDED"
    FAILED = "FAILED"

    def is_terminal(self) -> bool:
        """Return whether the state is final."""
        return self in (JobStatus.STOPPED, JobStatus.SUCCEEDED, JobStatus.FAILED)


@dataclass
class JobDetails:
    """Information about a job.

    Attributes:
        submission_id: The job's ID.
        entrypoint: Its shell command.
        status: Its state.
        message: Why it is pending or has failed, or "".
        start_time: When it was submitted, in milliseconds since the Unix epoch, as in Ray.
        end_time: When it finished, in the same unit, or None.
        metadata: The metadata given to `submit_job`.
        driver_exit_code: The command's exit code, or None if it has not exited.
        driver_node_id: ID of the node that it is assigned to, or None.
        type: Always "SUBMISSION".
        runtime_env: Its runtime environment, with absolute paths.
    """

    submission_id: str
    entrypoint: str
    status: JobStatus
    message: str = ""
    start_time: int | None = None
    end_time: int | None = None
    metadata: dict[str, str] = field(default_factory=dict)
    driver_exit_code: int | None = None
    driver_node_id: str | None = None
    type: str = "SUBMISSION"
    runtime_env: dict[str, Any] | None = field(default=None, repr=False)

    __repr__ = redacted_repr

    @property
    def job_id(self) -> str:
        """The same as `submission_id`."""
        return self.submission_id


class JobSubmissionClient:
    """Submits and manages jobs. It connects this program to the mesh, unless it is already connected.

    Methods that take a job ID raise a MeshError if no live host has that job.

    Args:
        address: As for `zmesh.init`, or a URL such as "http://HOST:8265", which refers to the node on that host. None
            uses the running node of this host.
        create_cluster_if_needed: Ignored, as it is in Ray for such addresses.
        cookies: Ignored with a warning. The client uses the mesh's key instead of HTTP.
        metadata: Strings to store with every job.
        headers: Ignored with a warning.
        verify: Ignored with a warning. The node is always authenticated.

    Raises:
        NotRunningError: There is no such node.
        ConfigError: The address is invalid, or is outside the mesh that this program is connected to.

    Example:
        >>> client = zmesh.job_submission.JobSubmissionClient()  # doctest: +SKIP
        >>> client.submit_job(entrypoint="python train.py")  # doctest: +SKIP
        'job-5f0c2b9a1e'
    """

    def __init__(
        self,
        address: str | None = None,
        create_cluster_if_needed: bool = False,
        cookies: Mapping[str, Any] | None = None,
        metadata: Mapping[str, str] | None = None,
        headers: Mapping[str, Any] | None = None,
        verify: str | bool | None = True,
        **others: Any,
    ) -> None:
        check_others(others)
        if cookies or headers or verify not in (True, None):
            warn("jobs.ignored_option", "cookies, headers and verify have no effect: jobs are not sent over HTTP")
        if not address and internal.has_ray_semantics():
            address = os.environ.get("RAY_API_SERVER_ADDRESS")
        self._address = self._node = address or "auto"
        self._metadata = dict(metadata or {})
        is_url = self._address.startswith(("http://", "https://"))
        if is_url:
            self._node = internal.find_ray_node(address)
        if api.is_initialized() and self._address not in ("auto", "local"):
            self._check_mesh()
        internal.init_for_any_python(self._node)

    def _check_mesh(self) -> None:
        """Raise unless the address is that of a running node of this program's mesh, whose connection jobs use."""
        address = redact(self._address)
        node = lifecycle.status(internal.find_ray_node(self._node))["node"]
        if node not in cluster.python_versions():
            raise ConfigError(
                f"this program is connected to another mesh than that of {address}: call shutdown() first"
            )

    @property
    def _jobs(self) -> Jobs:
        internal.init_for_any_python(self._node)  # the program may have called `shutdown`
        return Jobs()

    def get_address(self) -> str:
        """Return the address that this client was created with, or "auto"."""
        return self._address

    def submit_job(
        self,
        *,
        entrypoint: str,
        submission_id: str | None = None,
        runtime_env: Mapping[str, Any] | None = None,
        metadata: Mapping[str, str] | None = None,
        entrypoint_num_cpus: float | None = None,
        entrypoint_num_gpus: float | None = None,
        entrypoint_memory: float | None = None,
        entrypoint_resources: Mapping[str, float] | None = None,
        restarts: int = 0,
        job_id: str | None = None,
    ) -> str:
        """Submit a shell command as a job, and return the job's ID.

        The `entrypoint_*` resources are reserved for the command itself; by default, nothing is. Tasks and actors that
        the command creates reserve their own. A command that reserves nothing starts on the node of
        `ray start --head`, if there is one.

        Args:
            entrypoint: The shell command.
            submission_id: The ID to use. Defaults to a random one.
            runtime_env: The files, variables and packages of the job. See docs/operations/jobs.md.
            metadata: Strings to store with the job, which `get_job_info` returns.
            entrypoint_num_cpus: CPUs to reserve.
            entrypoint_num_gpus: GPUs to reserve.
            entrypoint_memory: Memory to reserve, in bytes.
            entrypoint_resources: Custom resources to reserve.
            restarts: Maximum number of restarts after a failure of the job's host. Ray has no such option.
            job_id: Ray's former name of `submission_id`.

        Raises:
            ConfigError: An argument is invalid.
            ValueError: A job with this ID already exists.
        """
        if isinstance(variables := dict(runtime_env or {}).get("env_vars"), Mapping):
            check_variables(variables)
        environment, submission_id = environments.check(runtime_env), submission_id or job_id
        if "env_vars" in environment:
            environment["env_vars"] = environments.expand(environment["env_vars"])
        if submission_id and check_id(submission_id) in (record.job_id for record in self._jobs.all()):
            raise ValueError(f"a job with the ID {submission_id!r} already exists")
        resources = {"GPU": entrypoint_num_gpus or 0.0, "memory": entrypoint_memory or 0.0}
        resources |= entrypoint_resources or {}
        jobs = self._jobs
        head = None if entrypoint_num_cpus or any(resources.values()) else cluster.started_head()
        return jobs.submit(
            entrypoint,
            job_id=submission_id or "",
            working_dir=environment.get("working_dir"),
            excludes=environment.get("excludes", ()),
            environment=environment.get("env_vars", {}),
            runtime_env=environment,
            first_node=head["node"] if head else "",
            metadata=self._metadata | dict(metadata or {}),
            restarts=restarts,
            num_cpus=entrypoint_num_cpus or 0.0,
            resources=resources,
        )

    def get_job_status(self, job_id: str) -> JobStatus:
        """Return the state of a job."""
        return JobStatus(self._jobs.find(job_id).state)

    def get_job_info(self, job_id: str) -> JobDetails:
        """Return the details of a job."""
        return _details(self._jobs.find(job_id))

    def list_jobs(self) -> list[JobDetails]:
        """Return all jobs, oldest first."""
        return [_details(record) for record in self._jobs.all()]

    def get_job_logs(self, job_id: str) -> str:
        """Return the output of a job so far."""
        return b"".join(self._jobs.output(job_id)).decode(errors="replace")

    async def tail_job_logs(self, job_id: str) -> AsyncIterator[str]:
        """Yield the output of a job as it is written, until the job finishes."""
        offset, is_finished = 0, False
        while not is_finished:
            is_finished = (await asyncio.to_thread(self._jobs.find, job_id)).is_finished
            text = await asyncio.to_thread(self.get_job_logs, job_id)
            if len(text) > offset:
                yield text[offset:]
                offset = len(text)
            if not is_finished:
                await asyncio.sleep(POLL_INTERVAL_S)

    def stop_job(self, job_id: str) -> bool:
        """Request that a job stop, without waiting for it. Return whether it was still pending or running."""
        return not self._jobs.find(job_id, stop=True).is_finished

    def delete_job(self, job_id: str) -> bool:
        """Delete a finished job, its output and its unfetched files. Returns True.

        Raises:
            RuntimeError: The job has not finished.
        """
        if not (record := self._jobs.find(job_id, delete=True)).is_finished:
            raise RuntimeError(f"job {job_id} has not finished; call stop_job() first")
        if downloads.may_have_files(record):
            downloads.remove(job_id)
        return True

    def get_version(self) -> str:
        """Return the version of zmesh."""
        return __version__


def _details(record: Record) -> JobDetails:
    order = record.order
    return JobDetails(
        order.id,
        order.command,
        JobStatus(record.state),
        record.why,
        int(order.submitted_s * 1000),
        int(record.ended_s * 1000) or None,
        dict(order.metadata),
        record.exit_code,
        record.node or None,
        runtime_env=order.runtime_env,
    )
