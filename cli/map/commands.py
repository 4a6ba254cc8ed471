"""Runs the shell commands of `zmesh map` and `zmesh exec`, using a Plan, a Submitter and a Runner."""

import os
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

from zmesh._api import growth

from .amounts import parse_seconds, parse_slots, parse_timeout
from .arguments.inputs import until_invalid
from .arguments.template import SLOT
from .halt import HaltPolicy
from .jobs.task import BatchJournal, Task
from .plan import Plan
from .runner import Job, Runner, RunOptions
from .settings import Settings
from .submit import Submitter, capture_environment, display_names, job_function, pinned, select_nodes

if TYPE_CHECKING:
    from .reporting.joblog import JobLog
    from .results import Results

READ_AHEAD_JOBS = 10_000  # in a mesh with pools, which start hosts only for work that they know of


def show(words: Sequence[str], settings: Settings) -> int:
    """Print the commands for --dry-run, and return the exit code."""
    for job in Plan(words, settings, parse_slots(settings.jobs, os.cpu_count() or 1)).jobs():
        sys.stdout.buffer.write(os.fsencode((job.tag + job.task.command).replace(SLOT, "1")) + b"\n")
    return 0


def run_commands(words: Sequence[str], settings: Settings, submitter: Submitter) -> int:
    """Run all jobs, and return the exit code."""
    runner: Runner | None = None
    submitter.select()
    plan = Plan(words, settings, submitter.slots, lambda: runner is not None and runner.on_idle())
    timeout = parse_timeout(settings.timeout)
    delay = parse_seconds("--delay", settings.delay) if settings.delay else 0.0
    log = _open_log(settings)
    jobs, results, progress = plan.jobs(), _open_results(plan, settings), None
    if settings.bar or settings.progress:
        from .reporting.progress import Progress

        total = None
        if settings.bar:
            all_jobs = list(jobs)
            jobs, total = iter(all_jobs), len(all_jobs)
        progress = Progress(total)
    with until_invalid(jobs) as valid_jobs:
        runner = Runner(
            valid_jobs,
            _run_options(plan, settings, submitter, delay, timeout),
            HaltPolicy(settings.halt),
            submitter.submit,
            submitter.journal,
            log,
            results,
            progress,
            submitter.exclude_dead_nodes,
            submitter,
        )
        submitter.warn_if_overloaded()
        submitter.wait()
        return runner.run()


def _is_resuming(settings: Settings) -> bool:
    return settings.resume or settings.resume_failed or settings.retry_failed


def _open_log(settings: Settings) -> "JobLog | None":
    if not settings.joblog:
        return None
    from .reporting.joblog import JobLog

    return JobLog(settings.joblog, append=_is_resuming(settings))


def _open_results(plan: Plan, settings: Settings) -> "Results | None":
    if not settings.results:
        return None
    from .results import open_results

    return open_results(
        settings.results,
        plan.names,
        marker=settings.replace,
        append=_is_resuming(settings),
        plus=settings.plus,
        width=lambda: plan.width,
    )


def _run_options(
    plan: Plan, settings: Settings, submitter: Submitter, delay: float, timeout: tuple[float | None, float | None]
) -> RunOptions:
    """Decide how jobs are queued and batched. `timeout` is the result of `parse_timeout`."""
    one_by_one = (
        settings.delay or settings.timeout or settings.load or settings.memfree or settings.pipe or settings.pipe_part
    )
    is_light = not (settings.pipe or settings.transferfile or settings.trc)  # a job holds no data
    return RunOptions(
        slots=submitter.slots,
        queue_ahead=not (plan.template.needs_slot or settings.delay or settings.jobs or settings.halt != "never"),
        # Send several jobs to a worker at once only if all jobs run on this host. If a remote host died, there would be
        # no way to know which jobs of its batch had started.
        batches=settings.halt == "never" and not one_by_one and not submitter.live and submitter.on_origin,
        keep_order=settings.keep_order,
        live=submitter.live,
        whole_lines=not settings.ungroup,
        attempts=settings.retries,
        delay=delay,
        verbose=settings.verbose,
        timeout=timeout[0],
        timeout_factor=timeout[1],
        read_ahead=READ_AHEAD_JOBS if is_light and growth.planned_pool_cpus() else 0,
    )


def run_once(command: str, on: Sequence[str]) -> int:
    """Run a command once on the node named in `on`, and return the command's exit code.

    If `on` is empty, run the command on every node, and return the number of failures.
    """
    from .reporting.joblog import MemoryJobLog

    nodes = select_nodes(on)
    function = job_function(capture_environment(holds_cpu=False), command, live=True).options(num_cpus=0)
    pinned_functions = iter([pinned(function, node["NodeID"]) for node in nodes])
    names = display_names(nodes)
    jobs = (Job(number, [], Task(command), tag="" if on else f"{name}\t") for number, name in enumerate(names, 1))
    options = RunOptions(slots=len(nodes), live=True, whole_lines=not on, close_lines=not on, rerun_lost=False)
    log = MemoryJobLog()
    failed = Runner(
        jobs, options, HaltPolicy("never"), lambda tasks: next(pinned_functions).remote(tasks), BatchJournal(), log
    ).run()
    last = log.entries[-1]
    if on:
        return last.code or (128 + last.signal if last.signal else 0)
    for name, entry in zip(names, sorted(log.entries), strict=True):
        if entry.failed:
            reason = f"was killed by signal {entry.signal}" if entry.signal else f"failed with exit code {entry.code}"
            print(f"zmesh: {name}: the command {reason}", file=sys.stderr)
    return failed
