"""`streaming_split` delivers all rows, whatever has become of the host that stores a block."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

import zmesh
from tests.mesh.nodes import nodes_in, on
from tests.until import until
from zmesh import data, lifecycle
from zmesh._api import internal
from zmesh.util.scheduling_strategies import NodeAffinitySchedulingStrategy

pytestmark = pytest.mark.slow
pa = pytest.importorskip("pyarrow")
ROWS = 200_000  # of a block, which is then large enough to be cut


def ids(shard):
    return [number for batch in shard.iter_batches(batch_size=None) for number in batch["id"].tolist()]


@pytest.mark.parametrize("state", ["busy", "leaving", "suspended", "dead"])
def test_readers_do_not_depend_on_the_host_of_a_block(tmp_path, capfd, state):
    started, released = tmp_path / "started", tmp_path / "released"
    with nodes_in(tmp_path) as nodes, ThreadPoolExecutor(3) as threads:
        here, source = nodes.start(), nodes.start()
        nodes.await_members(here, 2)
        zmesh.init(here.name)
        make = zmesh.remote(lambda start: pa.table({"id": range(start, start + ROWS)}))
        make = make.options(scheduling_strategy=NodeAffinitySchedulingStrategy(source.id, soft=True))
        refs = [make.remote(start) for start in (0, ROWS)]
        dataset = data.from_arrow_refs(refs).materialize()
        assert {internal.node_of_object(block.ref) for block in dataset._run()} == {source.id}
        hold = zmesh.remote(lambda: started.touch() or until(released.exists))
        holder = hold.options(**on(source, max_retries=0)).remote()
        until(started.exists)
        shards = dataset.streaming_split(2, equal=True)
        shards[0].schema()  # the coordinator has started
        if state == "leaving":
            threads.submit(lifecycle.stop, source.name)
        elif state != "busy":
            os.kill(source.pid, signal.SIGSTOP if state == "suspended" else signal.SIGKILL)
        try:
            first, second = threads.map(ids, shards)
        finally:
            released.touch()
            if state == "suspended":
                os.kill(source.pid, signal.SIGKILL)
        assert (len(first), sorted(first + second)) == (ROWS, list(range(2 * ROWS)))
        if state in ("busy", "leaving"):
            zmesh.get(holder)  # so the rows arrived before the host had left
    assert "event loop" not in capfd.readouterr().err
