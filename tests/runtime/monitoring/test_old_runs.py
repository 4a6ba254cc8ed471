"""The runs of workers that have died, or have been running for a long time."""

from unittest.mock import Mock

import pytest

from tests.runtime.monitoring.support import OWNER, run, spec, unpacked
from zmesh._runtime.monitoring import recorder
from zmesh._runtime.node.recordings import Recordings
from zmesh._wire.messages import ERROR
from zmesh._wire.messages.monitoring import Query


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


def test_recorded_errors_are_readable_after_four_gibibytes_have_been_written(recorders):
    writer, reader = recorders.writer(0), recorders.reader(0)
    writer._numbers[recorder._TEXTS] = 2**32 - 50
    for seq in range(5):
        writer.record(run(spec("f"), seq, 1.0), ERROR, ("KeyError", f"row {seq}", {}), 2.0)
    assert [reader.error_at(entry.error_position)[-1:] for entry in unpacked(reader)] == list("01234")
