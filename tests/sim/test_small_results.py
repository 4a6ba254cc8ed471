"""A small result that stays on its host survives whatever it would have survived at its owner."""

import pytest

from tests.sim.helpers import borrow, check_objects_freed, get, other, resolve
from tests.sim.programs import SMALL_BYTES, program
from tests.sim.simulator import Simulation
from tests.sim.test_lineage import on
from zmesh._core.records import Inputs
from zmesh._core.store.copies import UNUSED_S
from zmesh._core.tasks import backups, lineage
from zmesh._wire import messages as m


def call(sim, driver, spec, kind, *inputs, seconds=0.02, **fields):
    return sim.submit(driver, spec, program(kind, seconds=seconds, **fields), Inputs(list(inputs)) if inputs else None)


def pinned(driver, host):
    """Return a function that runs on a host, or anywhere if that is gone."""
    return on(driver, host.id)


def another(sim, *hosts):
    return next(host for host in [*sim.hosts.values()][1:] if host not in hosts and host.process.alive)


def start(seed, hosts):
    sim = Simulation(seed, hosts=hosts + 1, cpus=1, guest=True)
    driver = sim.driver("d")
    sim.run(0.1)
    return sim, driver


@pytest.fixture
def no_backups(monkeypatch):
    """Let hosts die before their results are backed up."""
    monkeypatch.setattr(backups.Backups, "add", lambda self, entry: None)


def host_of(sim, entry):
    return sim.hosts[entry.value[2][:8]]


@pytest.mark.parametrize("is_dropped", [False, True])
@pytest.mark.parametrize("seed", range(4))
def test_a_small_input_of_many_lost_results_is_recomputed_only_once(seed, is_dropped, no_backups):
    sim, driver = start(seed, 2)
    spec = sim.spec(driver)
    small = call(sim, driver, spec, "small")
    readers = [call(sim, driver, spec, "big", small) for _ in range(16)]
    resolve(sim, readers)
    assert small.status == m.STORED
    sim.run(sim.now + UNUSED_S + 1)
    sim.kill_host(host_of(sim, small))
    if is_dropped:
        sim.drop(driver, small)
    lost = sum(not host_of(sim, reader).process.alive for reader in readers)
    sim.run(sim.now + 3)
    assert [get(sim, driver, [reader])[0][0] for reader in readers] == [m.STORED] * 16
    assert len(sim.started) == 1 + 16 + 1 + lost
    check_objects_freed(sim, [(driver, entry) for entry in readers + [small] * (not is_dropped)])


def test_a_recomputed_input_that_would_evict_lineage_is_not_kept(monkeypatch, no_backups):
    monkeypatch.setattr(lineage, "LINEAGE_BYTES_MAX", SMALL_BYTES)
    sim, driver = start(0, 2)
    spec = sim.spec(driver)
    small = call(sim, driver, spec, "small")
    reader = call(sim, driver, spec, "big", small)
    resolve(sim, [reader])
    sim.kill_host(host_of(sim, reader))
    sim.drop(driver, small)
    assert get(sim, driver, [reader])[0][0] == m.STORED
    assert driver.core.lineage._nbytes < SMALL_BYTES


@pytest.mark.parametrize("seed", range(12))
def test_random_graphs_of_small_results_survive_the_death_of_hosts(seed):
    sim, driver = start(seed, 5)
    rng, held = sim.rng, []
    specs = [sim.spec(driver, max_retries=retries) for retries in (3, 3, 3, -1, 0)]
    for _ in range(40):
        inputs = rng.sample(held[-6:], min(len(held), rng.choice([0, 1, 1, 2])))
        held.append(call(sim, driver, rng.choice(specs), "small", *inputs))
    resolve(sim, held)
    assert any(entry.status == m.STORED for entry in held)
    for entry in rng.sample(held, 25):
        held.remove(entry)
        sim.drop(driver, entry)
    for index in rng.sample(range(1, 6), 3):
        sim.kill_host(sim.hosts[other(index)], rng.uniform(0.1, 1))
        sim.run(sim.now + rng.choice([0, 0.5, 3]))
    found = [get(sim, driver, [entry])[0] for entry in held]
    assert [value for status, value in found if status == m.ERROR] == []
    check_objects_freed(sim, [(driver, entry) for entry in held])


@pytest.mark.parametrize("seed", range(4))
def test_a_borrowed_small_result_survives_its_owner_and_its_host(seed):
    sim, driver = start(seed, 3)
    reader, spec = sim.driver("r"), sim.spec(driver)
    small = call(sim, driver, spec, "small")
    resolve(sim, [call(sim, driver, spec, "work", small)])
    host, borrowed = host_of(sim, small), borrow(sim, driver, small, reader)
    sim.run(sim.now + 1)
    sim.kill(driver)
    sim.kill_host(host)
    sim.run(sim.now + 3)
    assert get(sim, reader, [borrowed])[0][0] == m.STORED


@pytest.mark.parametrize("has_input", [False, True])
@pytest.mark.parametrize("seed", range(3))
def test_a_small_result_with_one_retry_survives_deaths_during_its_rerun(seed, has_input, no_backups):
    sim, driver = start(seed, 4)
    spec = sim.spec(driver, max_retries=1)
    inputs = [call(sim, driver, spec, "big", seconds=0.5) for _ in range(has_input)]
    small = call(sim, driver, spec, "small", *inputs, seconds=2)
    resolve(sim, [call(sim, driver, spec, "work", small)])
    for entry in inputs:
        sim.drop(driver, entry)
    sim.run(sim.now + UNUSED_S + 1)
    sim.kill_host(host_of(sim, small), 0.1)
    for _ in range(2):
        sim.run(sim.now + 1.5)
        started_s, *_, worker = sim.starts[-1]
        assert started_s > sim.now - 1.5
        sim.kill_host(sim.hosts[worker[:8]], 0.1)
    assert get(sim, driver, [small])[0][0] == m.INLINE
    check_objects_freed(sim, [(driver, small)])


def test_extra_retries_are_limited(monkeypatch, no_backups):
    monkeypatch.setattr(lineage, "EXTRA_RETRIES", 1)
    sim, driver = start(0, 4)
    spec = sim.spec(driver, max_retries=1)
    small = call(sim, driver, spec, "small", seconds=2)
    resolve(sim, [call(sim, driver, spec, "work", small)])
    sim.run(sim.now + UNUSED_S + 1)
    host = host_of(sim, small)
    for _ in range(3):
        sim.kill_host(host, 0.1)
        sim.run(sim.now + 1.5)
        host = sim.hosts[sim.starts[-1][-1][:8]]
    [(status, error)] = get(sim, driver, [small])
    assert status == m.ERROR
    assert error[1].endswith("f was started 3 times, the most that max_retries=1 allows")
    assert len(sim.started) == 3
    assert driver.core.tasks.open == 0


@pytest.mark.parametrize("seed", range(4))
def test_a_large_result_survives_although_the_lineage_of_its_freed_small_input_was_evicted(
    seed, monkeypatch, no_backups
):
    monkeypatch.setattr(lineage, "LINEAGE_BYTES_MAX", 100_000)
    sim, driver = start(seed, 3)
    spec = sim.spec(driver)
    small = call(sim, driver, spec, "small", padding=bytes(45_000))
    reader = call(sim, driver, spec, "big", small)
    resolve(sim, [reader])
    assert small.status == m.STORED
    sim.drop(driver, small)
    later = [call(sim, driver, spec, "big", padding=bytes(30_000)) for _ in range(2)]
    resolve(sim, later)
    assert "evicted" in driver.core.lineage._recipes[small.seq].why
    sim.run(sim.now + 1)
    sim.kill_host(host_of(sim, reader))
    assert get(sim, driver, [reader])[0][0] == m.STORED
    check_objects_freed(sim, [(driver, entry) for entry in (reader, *later)])


def test_a_large_result_survives_although_its_small_input_was_borrowed_and_dropped():
    sim, driver = start(0, 3)
    reader, spec = sim.driver("r"), sim.spec(driver)
    small = call(sim, driver, spec, "small")
    resolve(sim, [call(sim, driver, spec, "work", small)])
    borrowed = borrow(sim, driver, small, reader)
    large = call(sim, reader, sim.spec(reader), "big", borrowed)
    resolve(sim, [large])
    sim.drop(driver, small), sim.drop(reader, borrowed)
    sim.kill_host(host_of(sim, large))
    assert get(sim, reader, [large])[0][0] == m.STORED
    check_objects_freed(sim, [(reader, large)])


def test_only_the_newest_small_inputs_are_kept_alive_and_the_others_are_recomputed(monkeypatch):
    monkeypatch.setattr(lineage, "LINEAGE_BYTES_MAX", 2 * SMALL_BYTES)
    sim, driver = start(0, 2)
    spec, smalls, readers = sim.spec(driver), [], []
    for _ in range(5):
        smalls.append(call(sim, driver, spec, "small"))
        readers.append(call(sim, driver, spec, "big", smalls[-1]))
        resolve(sim, readers)
        sim.drop(driver, smalls[-1])
    assert [small.refs for small in smalls] == [0, 0, 0, 1, 1]
    sim.kill_host(host_of(sim, readers[0]))
    assert [status for status, _ in get(sim, driver, readers)] == [m.STORED] * 5
    check_objects_freed(sim, [(driver, entry) for entry in readers])


@pytest.mark.parametrize("pause_s", [0, 3, 2 * UNUSED_S])
@pytest.mark.parametrize("has_read", [False, True])
def test_a_borrower_can_pass_on_a_small_result_after_the_death_of_the_hosts_of_its_owner_and_data(has_read, pause_s):
    sim, reader = start(0, 4)
    owner = sim.driver("o", other(1))
    sim.run(sim.now + 0.1)
    blocker = call(sim, owner, pinned(owner, sim.host_of(owner)), "work", seconds=5)
    sim.run_until(lambda: sim.starts, 1)
    small = call(sim, owner, sim.spec(owner), "small")
    resolve(sim, [call(sim, owner, sim.spec(owner), "work", small), blocker])
    assert small.status == m.STORED
    borrowed = borrow(sim, owner, small, reader)
    if has_read:
        get(sim, reader, [borrowed])
    else:
        resolve(sim, [call(sim, reader, pinned(reader, host_of(sim, small)), "work", borrowed)])
    sim.run(sim.now + 1)
    sim.kill_host(sim.host_of(owner)), sim.kill_host(host_of(sim, small))
    sim.run(sim.now + pause_s)
    for _ in range(2):
        user = call(sim, reader, sim.spec(reader), "work", borrowed)
        resolve(sim, [user])
        assert user.status == m.INLINE, user.value
        sim.run(sim.now + 2 * UNUSED_S + 1)
    assert get(sim, reader, [borrowed])[0][0] == m.STORED


@pytest.mark.parametrize("seed", range(8))
def test_a_small_result_keeps_its_value_if_the_host_of_a_reader_has_a_copy(seed, no_backups):
    sim, driver = start(seed, 4)
    spec = sim.spec(driver)
    small = call(sim, driver, spec, "small", varies=True)
    resolve(sim, [call(sim, driver, spec, "work", small)])
    host = host_of(sim, small)
    resolve(sim, [call(sim, driver, pinned(driver, another(sim, host)), "work", small)])
    sim.kill_host(host, sim.rng.uniform(0, 0.2))
    later = []
    for _ in range(12):
        later.append(call(sim, driver, spec, "work", small))
        sim.run(sim.now + 0.03)
    resolve(sim, later)
    assert [task.status for task in later] == [m.INLINE] * 12
    assert get(sim, driver, [small])[0][0] == m.STORED
    assert len(sim.started) == 3 + 12
    check_objects_freed(sim, [(driver, small)])


@pytest.mark.parametrize("holder", ["program", "second reader", "large result"])
@pytest.mark.parametrize("seed", range(4))
def test_a_small_result_that_may_be_read_twice_is_not_recomputed(seed, holder):
    sim, driver = start(seed, 3)
    spec = sim.spec(driver)
    small = call(sim, driver, spec, "small", varies=True)
    readers = [call(sim, driver, spec, "big" if holder == "large result" else "work", small)]
    if holder == "second reader":
        readers.append(call(sim, driver, spec, "work", small, call(sim, driver, spec, "work", seconds=2)))
    if holder != "program":
        sim.drop(driver, small)
    sim.run_until(lambda: small.status, 1)
    host = host_of(sim, small)
    resolve(sim, readers[:1])
    sim.run(sim.now + 0.1)
    sim.warnings = []
    sim.kill_host(host)
    resolve(sim, readers)
    assert get(sim, driver, [small if holder == "program" else readers[-1]])[0][0] in (m.INLINE, m.STORED)
    assert sim.warnings == []  # a rerun would have given another value


@pytest.mark.parametrize("is_dropped", [False, True])
def test_backups_have_a_limited_rate_and_leave_out_results_with_one_reader(is_dropped):
    sim, driver = start(0, 4)
    spec, smalls, readers = sim.spec(driver), [], []
    for _ in range(100):
        smalls.append(call(sim, driver, spec, "small", seconds=0.005))
        readers.append(call(sim, driver, spec, "work", smalls[-1], seconds=0.005))
        if is_dropped:
            sim.drop(driver, smalls[-1])
    started, copied = sim.now, set()
    while sim.now < started + 100 * SMALL_BYTES / backups.BYTES_PER_S:
        sim.run(sim.now + 0.01)
        copied |= {small for small in smalls if small.share is not None and small.share.copy is not None}
        assert (len(copied) - 1) * SMALL_BYTES <= backups.BYTES_PER_S * (sim.now - started + backups.BURST_S)
    assert all(reader.status == m.INLINE for reader in readers)
    stored = [small for small in smalls if small.status == m.STORED]
    assert is_dropped or len(stored) > 80
    assert len(copied) == (0 if is_dropped else len(stored))


@pytest.mark.parametrize("is_dropped", [False, True])
@pytest.mark.parametrize("varies", [False, True])
def test_the_user_is_warned_once_if_a_rerun_changes_a_small_result(varies, is_dropped, no_backups):
    sim, driver = start(0, 3)
    sim.warnings, spec, smalls, readers = [], sim.spec(driver), [], []
    for _ in range(2):
        smalls.append(call(sim, driver, spec, "small", varies=varies))
        readers.append(call(sim, driver, spec, "small", smalls[-1]))
        resolve(sim, [call(sim, driver, spec, "work", readers[-1])])
    sim.run(sim.now + UNUSED_S + 1)
    hosts = {host_of(sim, entry).id: None for entry in (*smalls, *readers)}
    for small in smalls if is_dropped else ():
        sim.drop(driver, small)
    for host in hosts:
        sim.kill_host(sim.hosts[host])
    assert [status for status, _ in get(sim, driver, readers)] == [m.INLINE] * 2
    assert ["running f again gave a different one" in text for text in sim.warnings] == [True] * varies
