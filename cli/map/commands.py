"""Commands of the shell on the mesh: what the flags of `zmesh map` and `zmesh exec` mean for a run."""

import os
import sys
from collections.abc import Sequence

from .amounts import seconds_of, slots_of, timeout_of
from .arguments.template import SLOT
from .halt import Halt
from .jobs.task import Ended, Task
from .plan import Plan
from .runner import Job, Manner, Runner
from .settings import Settings
from .shown.joblog import Ends, JobLog
from .submit import Place, choose, job_function, names_of, pinned, surroundings


def show(words: Sequence[str], given: Settings) -> int:
    """Print the commands of --dry-run; returns the exit code."""
    for one in Plan(words, given, slots_of(given.jobs, os.cpu_count() or 1)).jobs():
        sys.stdout.buffer.write(os.fsencode((one.tag + one.task.command).replace(SLOT, "1")) + b"\n")
    return 0


def run_commands(words: Sequence[str], given: Settings, place: Place) -> int:
    """Run all jobs; returns the exit code."""
    runner: Runner | None = None
    plan = Plan(words, given, place.slots, lambda: runner is not None and runner.meanwhile())
    timeout, share_of_median = timeout_of(given.timeout)
    one_by_one = given.delay or given.timeout or given.load or given.memfree or given.pipe or given.pipe_part
    manner = Manner(
        slots=place.slots,
        ahead=not (plan.template.needs_slot or given.delay or given.jobs or given.halt != "never"),
        # If another host dies, nothing tells which jobs of a batch have begun there.
        batches=given.halt == "never" and not one_by_one and not place.live and place.at_home,
        keep_order=given.keep_order,
        live=place.live,
        whole_lines=not given.ungroup,
        tries=given.retries,
        delay=seconds_of("--delay", given.delay) if given.delay else 0.0,
        verbose=given.verbose,
        timeout=timeout,
        timeout_share=share_of_median,
    )
    more = given.resume or given.resume_failed or given.retry_failed
    log = JobLog(given.joblog, more=more) if given.joblog else None
    jobs, results, progress = plan.jobs(), None, None
    if given.results:
        from .results import results_of

        results = results_of(given.results, plan.names, marker=given.replace, more=more)
    if given.bar or given.progress:
        from .shown.progress import Progress

        listed = list(jobs) if given.bar else None
        jobs, progress = jobs if listed is None else iter(listed), Progress(None if listed is None else len(listed))
    runner = Runner(
        jobs, manner, Halt(given.halt), place.submit, place.ended, log, results, progress, place.leave_out_dead
    )
    place.tell_unrest()
    place.wait()
    return runner.run()


def run_once(command: str, on: Sequence[str]) -> int:
    """Run a command once on the member named, or on all; returns its exit code, or on how many it failed."""
    nodes = choose(on)
    function = job_function(surroundings(holds_cpu=False), command, live=True).options(num_cpus=0)
    there = iter([pinned(function, node["NodeID"]) for node in nodes])
    names = names_of(nodes)
    jobs = (Job(at, [], Task(command), tag="" if on else f"{name}\t") for at, name in enumerate(names, 1))
    manner = Manner(slots=len(nodes), live=True, whole_lines=not on, close_lines=not on, again=False)
    ends = Ends()
    failed = Runner(jobs, manner, Halt("never"), lambda tasks: next(there).remote(tasks), Ended(), ends).run()
    last = ends.entries[-1]
    if on:
        return last.code or (128 + last.signal if last.signal else 0)
    for name, entry in zip(names, sorted(ends.entries), strict=True):
        if entry.failed:
            how = f"by signal {entry.signal}" if entry.signal else f"with exit code {entry.code}"
            print(f"zmesh: {name}: the command ended {how}", file=sys.stderr)
    return failed
