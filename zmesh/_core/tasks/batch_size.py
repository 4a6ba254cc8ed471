"""Decides how many tasks go into one message to a worker. These functions change nothing.

Batches are sized by time: a worker gets about `credit_s` seconds of work, as estimated from the decayed maximum of the
mean run times that workers report. Short tasks are therefore sent in large batches, and few tasks wait behind a long
one. In a long run of very short tasks, batches also have a minimum size, because each task would otherwise be sent to
an idle worker in its own message. A remote worker gets enough tasks to stay busy for a network round trip.

perf/benchmarks/throughput.py measures the gain from large batches.
"""

from math import sqrt

from zmesh._core.records import Spec, Task
from zmesh._core.tasks.batch import BATCH_TASKS_MAX
from zmesh._core.tasks.queues import TaskQueue, Thief

# The limit on tasks in flight to one worker: one batch running and one waiting, so that the worker never runs out of
# work.
LEASED_TASKS_MAX = 512
MESSAGE_S = 0.0001  # the approximate time that this process spends on sending one batch and receiving its results
# If the workers together finish tasks at a shorter interval than this, those for remote workers are sent in bursts.
# One wake-up of the network thread then serves many messages.
GATHER_INTERVAL_S = 0.001
BATCH_MIN_S = 0.005  # a batch with less work than this is not worth its own message
# The minimum batch size is capped at the number of recent results (`TaskQueue.streak`) divided by this value. Batches
# thus grow gradually, in case the next tasks turn out to be long.
STREAK_SHARE = 4
# Tasks are sent in advance to hide latency, unless they take longer than this many network round trips. Such a long
# task might wait in a busy worker while another worker is idle.
ROUND_TRIPS_PER_TASK = 10
RUN_MIN_S = 1e-6  # calculations round a run time up to this, so that it is never zero


def batch_limits(thief: Thief, head: Task) -> tuple[int, float]:
    """Return the most tasks for a batch that begins with `head`, and the most seconds of work in flight."""
    queue, credit_s, spec = thief.queue, thief.credit_s, head.spec
    # Give the worker at most an equal share of the queue, because the run time estimate may be too low and more workers
    # may attach.
    share = -(-queue.count // max(1, queue.request.workers, len(queue.thieves)))
    batch_min = _batch_min(queue, spec)
    if batch_min > share and not _is_rapid_stream(queue, head):
        batch_min = min(batch_min, _quickest_batch(queue.count, spec))
    # Send extra tasks to cover the round trip, unless the workers that are about to attach can take all the queued
    # tasks.
    if thief.round_trip_s and queue.count > queue.request.workers - len(queue.thieves):
        credit_s = max(credit_s, _credit_for_round_trip(thief.round_trip_s, spec))
    return min(max(share, batch_min), BATCH_TASKS_MAX, LEASED_TASKS_MAX - len(thief.leased)), credit_s


def should_wait_for_batch(queue: TaskQueue, task: Task) -> bool:
    """Return whether a newly queued task should wait for more tasks, although a worker is idle."""
    if BATCH_MIN_S < task.spec.least_s <= len(queue.thieves) * GATHER_INTERVAL_S:
        return not (queue.idle or _is_dependent(task))
    return queue.count < _batch_min(queue, task.spec)


def _is_rapid_stream(queue: TaskQueue, task: Task) -> bool:
    """Return whether more calls like this task are likely to follow, and are so short that they need batching.

    Without batching, this process could not send such calls fast enough to keep all workers busy.
    """
    return task.spec.least_s <= len(queue.thieves) * MESSAGE_S and not _is_dependent(task)


def _batch_min(queue: TaskQueue, spec: Spec) -> int:
    """Return the minimum batch size for the calls of a function."""
    if spec.alone or spec.least_s > BATCH_MIN_S:
        return 0
    size_max = min(queue.streak // STREAK_SHARE, BATCH_TASKS_MAX)
    return size_max if size_max * spec.least_s <= BATCH_MIN_S else int(BATCH_MIN_S / spec.least_s)


def _quickest_batch(count: int, spec: Spec) -> int:
    """Return the batch size that finishes `count` calls soonest, trading parallelism against the cost per message."""
    return int(sqrt(count * MESSAGE_S / max(spec.least_s, RUN_MIN_S)))


def _is_dependent(task: Task) -> bool:
    """Return whether a task takes the result of another task as an argument."""
    if task.inputs is not None:
        for dep in task.inputs.deps:
            if isinstance(dep, Task) or dep.index:
                return True
    return False


def _credit_for_round_trip(round_trip_s: float, spec: Spec) -> float:
    """Return how many seconds of work are needed to keep a remote worker busy.

    The result covers the running task, the next task, and two round trips.
    """
    if spec.peak_s is None or spec.peak_s > ROUND_TRIPS_PER_TASK * round_trip_s:
        return 0.0
    return 2 * (spec.peak_s + round_trip_s)
