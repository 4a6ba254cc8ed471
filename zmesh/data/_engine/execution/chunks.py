"""Makes a chunk of a function's calls, in its task or in a helper, and watches whether they change its variables."""

from collections.abc import Callable, Sequence
from time import perf_counter
from typing import Any, NamedTuple

from zmesh._api import internal
from zmesh._api.failing_hosts import report_caught
from zmesh.data._engine.base.task_context import TaskContext, collect_diagnostics
from zmesh.data._engine.computation.group_runs import GroupRun
from zmesh.data._engine.execution.outcomes import ABANDONED, Outcome, make_calls

SAMPLE_S = 0.05  # the calls of this much time give an estimate; a chunk is meant to take as long
OVERRUN_S = 4 * SAMPLE_S  # a chunk stops after this time, and its other calls are offered again
CHECK_SHARE = 0.1  # of a chunk's time


class StepMemory:
    """What a worker keeps about a step for all of its tasks. It is created before the first call."""

    def __init__(self, *variables: Any) -> None:
        self.state, self.is_watched = internal.FunctionState(*variables), bool(variables)
        self.undo: Callable[[], bool] | None = None  # a helper keeps it until the worker runs a task of its own
        self.first_call_s: float | None = None
        self.loaded: dict[str, bytes] | None = None  # the seeded generators' states after the first call

    def end_first_call(self) -> None:
        """Watch what it has loaded. That may have seeded a generator, or drawn a model's initial weights."""
        if not self.state.has_changed(quickly=True):
            self.state.watch_new_values()
            self.state.watch_cached_functions()
        self.loaded, self.undo = internal.seeded_states(), None

    def has_drawn(self) -> bool:
        """Return whether any step has drawn from a seeded generator since the first call."""
        return self.loaded not in (None, internal.seeded_states())

    @property
    def extra_s(self) -> float:
        """How much longer a chunk must take, because the function's large variables are compared after each."""
        return self.state.check_s / CHECK_SHARE


def memories_of(steps: Sequence[Any]) -> dict[int, StepMemory]:
    """Return a new memory for each step whose calls may move, by its index."""
    return {
        index: StepMemory(step.function, step.args, step.kwargs)
        for index, step in enumerate(steps)
        if step.may_share_calls
    }


class Chunk(NamedTuple):
    """Consecutive calls of one step of a chain. Each "group" of `inputs` is the input of one call."""

    step: int
    inputs: list[GroupRun]
    task: TaskContext

    def run_without_trace(self, steps: Sequence[Any], memory: StepMemory) -> "Report":
        """Run in a helper, and leave its variables as they were: it may get the same rows again, in a task."""
        if memory.state.has_changed(quickly=memory.undo is not None):  # by its own tasks
            return Report([ABANDONED], 0.0, 0, [], None, True, None)
        if memory.state.extend() or memory.undo is None:
            memory.undo = memory.state.prepare_undo(with_generators=False)
        undo, has_changed_state = memory.undo, True
        internal.exit_after_task()  # in advance, because a cancellation may interrupt any line
        try:
            report = self.run(steps, memory, is_helper=True)
            has_changed_state = report.has_changed_state
            return report
        finally:
            internal.exit_after_task(has_changed_state and (not undo() or memory.has_drawn()))

    def run(self, steps: Sequence[Any], memory: StepMemory, *, is_helper: bool) -> "Report":
        """Make calls until the chunk ends or overruns, or one fails."""
        memory.state.extend()
        step, outcomes, began_s = steps[self.step], list[Outcome](), perf_counter()
        draws, loaded = internal.Draws(), None
        unloaded = internal.seeded_states() if memory.loaded is None else None
        with collect_diagnostics() as diagnostics:
            for outcome in make_calls(step, self.inputs, self.task):
                if memory.loaded is None:
                    memory.end_first_call()
                    draws = internal.Draws()  # those of the first call are judged by `loaded`
                    loaded = None if memory.loaded == unloaded else memory.loaded
                outcomes.append(outcome.portable(step.name) if is_helper else outcome)
                is_late = perf_counter() > began_s + OVERRUN_S + 2 * memory.extra_s
                if is_late or outcome.error is not None or outcome.remainder or outcome.is_abandoned:
                    break
        seconds, failure = perf_counter() - began_s, None
        if outcome.error is not None and is_helper:
            failure = internal.node_info().id
            if len(outcomes) == 1:
                report_caught(outcome.error)
        nbytes = sum(outcome.nbytes for outcome in outcomes)
        has_changed_state = memory.state.has_changed() or draws.have_happened()
        if has_changed_state and is_helper:
            internal.forget_draws()
        return Report(outcomes, seconds, nbytes, diagnostics.warnings, failure, has_changed_state, loaded)


class Report(NamedTuple):
    """The calls that were made of a chunk."""

    outcomes: list[Outcome]
    seconds: float
    nbytes: int  # roughly, of their values
    warnings: list[tuple[str, str]]
    failure: str | None  # the node, if the last call has failed in a helper
    has_changed_state: bool
    loaded: dict[str, bytes] | None  # `StepMemory.loaded`, if the worker's first call was here and has changed it
