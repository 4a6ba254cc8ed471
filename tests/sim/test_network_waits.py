"""A wait for the network is reported with its link and objects, and does not count as run time."""

from tests.sim.graphs import MB, LinkedMesh
from tests.sim.programs import program
from tests.sim.simulator import NODE, node_id
from zmesh._core.records import StoredBlob


def explain(sim, entry):
    found = []
    sim.main.core.reasons.explain(entry, lambda reason, now: found.append(reason.text), sim.now)
    sim.carry_out_all(sim.main)
    sim.run_until(lambda: found, 2.0)
    return found[0]


def report(sim, node):
    return sim.hosts[node].core.network_waits.report()


def test_a_get_of_the_driver():
    sim = LinkedMesh(0, 2)
    results = [sim.call("load", 0.01, 10 * MB, host=host) for host in (1, 2)]
    sim.finish(results)
    assert sim.main.core.reasons.of_ready(results[0]) == ""
    sim.main.core.locations.localize(results)
    sim.carry_out_all(sim.main)
    sim.wait(0.5)
    text = sim.main.core.reasons.of_ready(results[0])
    assert "waits for the network: 20.0 MB from " in text
    assert text.endswith("-1 of load, 642e2e-2 of load)")
    assert (report(sim, NODE)["programs"], report(sim, NODE)["workers"]) == (1, 0)
    assert report(sim, NODE)["programs_why"].startswith("20.0 MB from ")
    sim.wait(3)
    assert (sim.main.core.reasons.of_ready(results[0]), report(sim, NODE)["programs"]) == ("", 0)


def test_a_get_inside_a_task():
    sim = LinkedMesh(0, 2)
    data = sim.call("load", 0.01, 30 * MB, host=1)
    sim.finish([data])
    sim.main.core.nested.promote([data])
    task = sim.call("use", 100, host=2)
    sim.wait(1)
    worker = sim.processes[task.thief.peer]
    borrowed = worker.core.references.borrow(sim.main.core.references.oid(data))
    worker.core.fetch(borrowed)
    sim.carry_out_all(worker)
    sim.wait(0.1)
    worker.core.locations.localize([borrowed])
    worker.core.blocking.begin(sim.now)
    sim.carry_out_all(worker)
    sim.wait(0.5)
    assert "and waits for the network: 30.0 MB from " in explain(sim, task)
    assert explain(sim, task).endswith("(object 642e2e-1 of load)")
    assert report(sim, node_id(2))["workers"] == 1
    sim.wait(4)
    assert "network" not in explain(sim, task)


def test_the_fetch_of_a_large_function():
    sim = LinkedMesh(0, 2)
    spec, blob = sim.spec(sim.main), sim.put(30 * MB)
    spec.stored_blob = StoredBlob(sim.main.core.references.oid(blob), blob.value, blob)
    task = sim.submit(sim.main, spec, program("work", seconds=0.1))
    sim.wait(1)
    text, worker = explain(sim, task), sim.processes[task.thief.peer]
    assert "waits for the network: 30.0 MB from " in text
    assert text.endswith("that includes its function")
    assert report(sim, worker.peer[:8])["workers"] == 1
    sim.finish([task])
    assert spec.peak_s < 0.2
    assert not worker.core.pulls._copies


def test_a_task_starts_although_the_prefetch_of_its_function_has_failed():
    """A real worker then raises the error; see test_hosts.py. A simulated one loads no function."""

    def fail(host, oid, nbytes, origin):
        failed.append(oid)
        sim.hosts[host].core.copies.fetched(oid, None, "gone", sim.now)

    sim, failed = LinkedMesh(0, 2), []
    sim.links.fetch = fail
    spec, blob = sim.spec(sim.main), sim.put(MB)
    spec.stored_blob = StoredBlob(sim.main.core.references.oid(blob), blob.value, blob)
    task = sim.submit(sim.main, spec, program("work"))
    sim.finish([task])
    assert failed == [spec.stored_blob.oid]
    [(*_, worker)] = sim.starts
    assert not sim.processes[worker].core.pulls._copies
