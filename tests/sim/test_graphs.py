"""Generated task graphs on slow links finish close to a lower bound, and waiting for a host never strands work."""

import statistics

import pytest

from tests.sim import graphs
from tests.sim.graphs import FAMILIES, MB, LinkedMesh
from tests.sim.simulator import node_id
from zmesh._core.records import Inputs
from zmesh._core.tasks import placement
from zmesh._wire import messages as m


def ratios(hosts, seeds, rate=10 * MB):
    return {(f.__name__, seed): graphs.run(f, seed, hosts, rate)[0] for f in FAMILIES for seed in seeds}


def check(found, mean_max, each_max):
    assert min(found.values()) >= 1, "the lower bound is wrong"
    assert max(found.values()) <= each_max, found
    assert statistics.geometric_mean(found.values()) <= mean_max, found


@pytest.mark.parametrize("seeds", [range(2), pytest.param(range(2, 25), marks=pytest.mark.slow)])
def test_graphs_on_six_hosts_are_close_to_the_lower_bound(seeds):
    check(ratios(6, seeds), 1.5, 2.5)


@pytest.mark.slow
@pytest.mark.parametrize("family", FAMILIES)
def test_graphs_on_two_hundred_hosts_are_close_to_the_lower_bound(family):
    assert 1 <= graphs.run(family, 0, 200)[0] <= 2.5


@pytest.mark.slow
def test_on_fast_links_the_hosts_are_balanced():
    check(ratios(6, range(5), 1000 * MB), 1.25, 1.7)


@pytest.mark.slow
def test_the_bound_is_missed_without_placement(monkeypatch):
    monkeypatch.setattr(placement.Placement, "home", lambda *_: b"")
    with pytest.raises(AssertionError):
        check(ratios(6, range(2)), 1.5, 2.5)


def with_shards(count, megabytes=10, host=3):
    """Return a mesh that has measured its links, and objects on one host."""
    sim = LinkedMesh(0, 6)
    shards = [sim.call("load", 0.01, megabytes * MB, host=host) for _ in range(count)]
    sim.finish([*shards, sim.call("measure", 0.01, inputs=[sim.put(2 * MB)], host=1)])
    sim.wait(5)
    return sim, shards


@pytest.mark.parametrize("host", range(1, 7))
def test_a_single_task_runs_where_its_input_is_although_no_worker_is_attached(host):
    sim, shards = with_shards(1, host=host)
    task = sim.call("use", 0.1, inputs=shards)
    assert sim.finish([task]) < 0.2
    assert sim.host_that_ran(task) == node_id(host)


def test_a_ref_inside_an_argument_attracts_its_task():
    sim, shards = with_shards(1)
    task = sim.submit(sim.main, sim.spec(sim.main), graphs.program("work"), Inputs([], shards))
    sim.finish([task])
    assert sim.host_that_ran(task) == node_id(3)


def test_tasks_that_all_get_the_same_list_of_refs_are_spread_over_its_hosts():
    sim = LinkedMesh(0, 4)
    shards = [sim.call("load", 0.01, 8 * MB, host=1 + n % 4) for n in range(16)]
    sim.finish([*shards, sim.call("measure", 0.01, inputs=[sim.put(2 * MB)], host=1)])
    spec = sim.spec(sim.main)
    tasks = [sim.submit(sim.main, spec, graphs.program("work", seconds=0.8), Inputs([], shards)) for _ in shards]
    assert sim.finish(tasks) < 2.6  # of 6.4 on one host


@pytest.mark.parametrize("is_measured", [False, True])
def test_a_busy_host_delays_a_task_by_at_most_the_time_of_the_transfer(is_measured):
    sim, shards = with_shards(1)
    if is_measured:
        sim.finish([sim.call("use", 0.001, inputs=shards)])
    for _ in range(2):
        sim.call("long", 500, host=3)
    sim.wait(1)
    assert sim.finish([sim.call("use", 0.1, inputs=shards)]) < 1 + 1 + 0.3


def test_a_host_that_does_not_respond_to_the_request_for_workers_strands_nothing():
    sim, shards = with_shards(1)
    sim.apart[node_id(0), node_id(3)] = True
    assert sim.finish([sim.call("use", 0.1, inputs=shards)]) < 1 + 1 + 0.3


def test_a_busy_host_strands_nothing_while_the_other_hosts_always_have_work():
    sim, shards = with_shards(1)
    for _ in range(2):
        sim.call("long", 500, host=3)
    sim.wait(1)
    task = sim.call("use", 0.1, inputs=shards)
    for _ in range(600):
        sim.call("other", 0.1)
    assert sim.finish([task]) < 1 + 1 + 0.6


def test_no_estimate_makes_a_task_wait_for_longer_than_the_limit(monkeypatch):
    monkeypatch.setattr(placement, "WAIT_MAX_S", 2.0)
    sim, shards = with_shards(1)
    for _ in range(2):
        sim.call("long", 500, host=3)
    sim.wait(1)
    for host in sim.hosts:
        sim.main.core.victim.placement.transfers.measured(host, 1.0, sim.now)
    assert 2 < sim.finish([sim.call("use", 0.1, inputs=shards)]) < 2 + 1 + 0.3


def test_an_object_that_keeps_making_workers_idle_is_copied_in_the_end():
    sim, model = with_shards(1, megabytes=20)
    seconds = [sim.finish([sim.call("use", 0.1, inputs=model) for _ in range(12)]) for _ in range(30)]
    assert seconds[0] > 0.55
    assert seconds[-1] < 0.15


def test_a_wrong_guess_of_the_bandwidth_moves_one_object_and_delays_nothing():
    sim = LinkedMesh(0, 6)
    shards = [sim.call("load", 0.01, 50 * MB, host=1) for _ in range(24)]
    sim.finish(shards)
    assert sim.finish([sim.call("use", 0.1, inputs=[shard]) for shard in shards]) < 1.4
    sim.wait(60)
    assert sim.links.sent_bytes == 50 * MB


def test_a_low_measurement_of_a_host_that_only_sends_is_corrected_by_its_receivers():
    sim = LinkedMesh(0, 6, rate=1000 * MB)
    shards = [sim.call("load", 0.01, 10 * MB, host=1) for _ in range(24)]
    sim.finish([*shards, *(sim.call("use", 0.1) for _ in range(12))])
    for host in sim.hosts:
        sim.main.core.victim.placement.transfers.measured(host, 20 * MB, sim.now)
    assert sim.finish([sim.call("use", 0.1, inputs=[shard]) for shard in shards]) < 0.6


def test_on_fast_links_long_tasks_start_before_later_short_ones():
    sim = LinkedMesh(0, 6, rate=1000 * MB)
    shards = [sim.call("load", 0.01, MB, host=1 if n < 6 else 1 + n % 6) for n in range(102)]
    sim.finish([*shards, *(sim.call("use", 0.5, inputs=[sim.put(MB)]) for _ in range(12))])
    assert sim.finish([sim.call("use", 4.0 if n < 6 else 0.1, inputs=[one]) for n, one in enumerate(shards)]) < 4.3


def test_a_task_that_was_prefetched_behind_a_long_one_is_recalled():
    sim = LinkedMesh(0, 2)
    sim.finish([sim.call("use", 0.2, inputs=[sim.put(MB // 10)]) for _ in range(8)])
    long, *short = [sim.call("use", seconds, inputs=[sim.put(MB // 10)]) for seconds in [100] + [0.2] * 11]
    assert sim.finish(short) < 2
    assert long.status == m.PENDING


def test_results_that_are_combined_share_a_host_although_each_has_other_readers():
    _, megabytes = graphs.run(graphs.statistics, 0, 6)
    assert megabytes < 20  # of 384


def test_transfers_that_were_quicker_than_estimated_do_not_keep_later_tasks_from_moving():
    sim, shards = with_shards(24, megabytes=1)
    fetch = sim.links.fetch
    sim.links.fetch = lambda host, oid, nbytes, origin: fetch(host, oid, nbytes // 20, origin)  # compressed
    sim.finish([sim.call("upload", 0.1, inputs=[sim.put(20 * MB)]) for _ in range(60)])
    sim.links.fetch = fetch
    assert sim.finish([sim.call("use", 2, inputs=[shard]) for shard in shards]) < 6  # of 24 on one host


@pytest.mark.parametrize("later_s", [0.0, 1.0], ids=["before its readers release it", "afterwards"])
def test_the_copies_of_a_freed_object_are_deleted_at_once(later_s):
    sim = LinkedMesh(0, 3)
    sim.finish([kept := sim.call("make", 0.01, MB, host=1), freed := sim.call("make", 0.01, MB, host=1)])
    readers = [sim.call("use", 0.01, inputs=[kept, freed], host=host) for host in (2, 3)]
    sim.finish(readers)
    sim.wait(later_s)
    for entry in (freed, *readers):
        sim.main.core.references.drop(entry)
    sim.carry_out_all(sim.main)
    sim.wait(1.0)
    assert [[*sim.hosts[node_id(host)].copies] for host in (2, 3)] == [[sim.main.core.references.oid(kept)]] * 2
