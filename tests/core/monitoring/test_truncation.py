"""Which monitoring data is kept when a limit is reached."""

import pytest

from zmesh._core.monitoring.rows import merge, pick
from zmesh._core.monitoring.submission_times import STEPS_MAX, SubmissionTimes
from zmesh._wire.rows import MetricSample, PendingTask, Run
from zmesh._wire.runs import DIED, FAILED, FINISHED, RUN

OWNER = b"o" * 16


@pytest.mark.parametrize(("limit", "names"), [(2, ["zmesh_x"]), (3, ["zmesh_x", "a", "a"])])
def test_built_in_metrics_are_kept_first_and_histograms_are_never_split(limit, names):
    series = [("gauge", "b", ""), ("histogram", "a", "sum"), ("gauge", "zmesh_x", ""), ("histogram", "a", "count")]
    kept, omitted = merge([MetricSample(kind, name, "", part, {}, 1, 1) for kind, name, part in series], limit)
    assert ([row.name for row in kept], omitted) == (names, 4 - len(names))


def test_oldest_pending_tasks_are_kept():
    rows = [PendingTask((OWNER, since), 0, "f", "RUNNING", since) for since in (3, 1, 2)]
    assert merge(rows, 2) == (rows[1:], 1)


@pytest.mark.parametrize(("limit", "kept"), [(0, []), (1, [2]), (2, [0, 2]), (3, [0, 2, 3]), (4, [0, 1, 2, 3])])
def test_failed_runs_are_kept_first_and_then_the_newest(limit, kept):
    outcomes = FAILED, FINISHED, DIED, FINISHED
    runs = [RUN.pack(*Run(OWNER, seq, seq, seq + 1, 1, outcome=outcome)) for seq, outcome in enumerate(outcomes)]
    assert pick(b"".join(runs), limit) == (b"".join(runs[seq] for seq in kept), 4 - limit)


def test_only_old_submission_times_lose_precision_at_the_size_limit():
    times = SubmissionTimes()
    for seq in range(STEPS_MAX + 1):
        times.note(seq, seq)
    assert [times.of(seq) for seq in (2, 3, 4, STEPS_MAX - 1, STEPS_MAX)] == [2, 2, 4, STEPS_MAX - 1, STEPS_MAX]
