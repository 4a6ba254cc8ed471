"""The runs of workers that have died, or have been running for a long time."""

from unittest.mock import Mock

import pytest

from tests.runtime.monitoring.support import OWNER, run, spec, unpacked
from zmesh._runtime.monitoring import recorder
from zmesh._runtime.node.recordings import Recordings
from zmesh._wire.messages import CANCELLED, ERROR
from zmesh._wire.messages.monitoring import Query
from zmesh._wire.rows import FunctionStats


@pytest.fixture
def recorders():
    recorders = recorder.Recorders()
    recorders.begin(0)
    return recorders


@pytest.mark.parametrize(("since", "count"), [(104.0, 1), (106.0, 0)])
def test_start_time_filter_applies_to_a_task_interrupted_by_worker_death(recorders, since, count):
    boxes = Mock(recorders=recorders)
    boxes.read.return_value = Mock(finished=False, owner=OWNER, seq=1, attempt=0, job=OWNER, start_s=1.0)
    boxes.label.return_value = Mock(function="f", is_own_work=False)
    recordings = Recordings(bytes(8), boxes, list)
    recordings.ended(Mock(slot=0, pid=1, peer=OWNER, job=OWNER), "exit", "exited", "", 5.0)
    rows, _ = recordings.query(Query(1, ["runs"], {}, since, 10, 0.0, []), 100.0, 9.0)
    assert len(rows) == count


@pytest.mark.parametrize("got_to", ["running", "finished", "recorded"])
def test_a_task_that_is_cancelled_by_force_counts_once_wherever_the_kill_finds_it(recorders, got_to):
    boxes = Mock(recorders=recorders)
    boxes.read.return_value = Mock(finished=got_to != "running", owner=OWNER, seq=1, attempt=0, job=OWNER, start_s=1.0)
    boxes.label.return_value = Mock(function="f", is_own_work=False)
    if got_to == "recorded":
        recorders.writer(0).record(run(spec("f"), 1, 1.0), CANCELLED, None, 2.0)
    recordings = Recordings(bytes(8), boxes, list)
    recordings.ended(Mock(slot=0, pid=1, peer=OWNER, job=OWNER), "cancel", "was killed", "", 5.0)
    rows, _ = recordings.query(Query(1, [FunctionStats.KIND], {}, 0.0, 10, 0.0, []), 100.0, 9.0)
    assert sum(row.cancelled for row in rows if isinstance(row, FunctionStats)) == 1


def test_recorded_errors_are_readable_after_four_gibibytes_have_been_written(recorders):
    writer, reader = recorders.writer(0), recorders.reader(0)
    writer._numbers[recorder._TEXTS] = 2**32 - 50
    for seq in range(5):
        writer.record(run(spec("f"), seq, 1.0), ERROR, ("KeyError", f"row {seq}", {}), 2.0)
    assert [reader.error_at(entry.error_position)[-1:] for entry in unpacked(reader)] == list("01234")
