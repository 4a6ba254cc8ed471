"""A small result stays on its host only while it could be recomputed."""

import pytest

from tests.core.roles.client_harness import CPU, D
from tests.core.tasks.test_lineage import FAR, MAKER, NEAR, NODE, Owner
from zmesh._core.tasks import lineage
from zmesh._wire import messages as m

SMALL = (7, 20_000, MAKER)


def two_hosts():
    owner = Owner()
    owner.receive(NODE, m.MembersChanged([CPU | {f"node:{peer[:8].hex()}": 1} for peer in (NEAR, MAKER)]))
    return owner


def kept(owner):
    return [seq for work in owner.take_sent(MAKER, m.Work) for seq in work.keep]


def pulled(owner):
    return [oid for pull in owner.take_sent(NODE, m.Pull) for oid, *_ in pull.objects]


@pytest.mark.parametrize("is_running", [False, True])
def test_only_a_result_that_another_task_awaits_is_kept(is_running):
    owner = two_hosts()
    if is_running:
        owner.steal()
    task = owner.submit()
    assert kept(owner) == []
    owner.submit(task), owner.submit(task)
    if not is_running:
        owner.steal()
    assert kept(owner) == [task.seq]


@pytest.mark.parametrize("source", ["put", "nested", "result", "result of a put", "result without retries", "inline"])
def test_a_result_is_kept_only_if_all_its_inputs_can_be_recomputed(source):
    owner = two_hosts()
    owner.steal()
    put = owner.core.references.put(m.STORED, (1, 100_000, D), [])
    inputs = {
        "put": lambda: put,
        "nested": lambda: owner.core.references.put(m.INLINE, b"x", [put]),
        "inline": lambda: owner.core.references.put(m.INLINE, b"x", []),
        "result": owner.result,
        "result of a put": lambda: owner.result(put),
        "result without retries": lambda: owner.result(spec=owner.core.new_spec(D, "g", CPU, max_retries=0)),
    }
    task = owner.submit(inputs[source]())
    owner.submit(task)
    assert kept(owner) == [task.seq] * (source in ("result", "inline"))


def test_the_result_of_a_task_without_retries_is_not_kept():
    owner = two_hosts()
    owner.steal()
    owner.submit(owner.submit(spec=owner.core.new_spec(D, "g", CPU, max_retries=0)))
    assert kept(owner) == []


def with_small_result():
    """Return an owner with a small result that has not been backed up yet."""
    owner = two_hosts()
    owner.core.lineage._backups.add = lambda entry: None
    large, task = owner.result(), owner.submit()
    owner.done(task, value=SMALL)
    owner.tick()
    assert pulled(owner) == []
    return owner, task, large


def test_small_results_are_copied_to_their_owner_before_lineage_is_evicted(monkeypatch):
    monkeypatch.setattr(lineage, "LINEAGE_BYTES_MAX", 10_000)
    owner, task, _ = with_small_result()
    owner.result(args=bytes(5000))
    owner.tick()
    assert pulled(owner) == [owner.oid(task)]
    owner.submit(owner.submit())
    assert kept(owner) == []


def test_a_lost_small_result_is_recomputed_at_once_and_then_sent_to_its_owner():
    owner, task, _ = with_small_result()
    owner.receive(NODE, m.NodeGone(FAR, "killed"))
    assert owner.pulls_fail() == [owner.oid(task)]
    owner.steal(NEAR)
    [(seq, attempt, _)] = owner.work()
    owner.done((seq, attempt), m.INLINE, b"again", peer=NEAR)
    assert (task.status, task.value) == (m.INLINE, b"again")


def test_the_result_of_a_task_that_only_one_host_can_run_is_not_kept():
    owner, shape = two_hosts(), CPU | {f"node:{FAR.hex()}": 1}
    task = owner.submit(spec=owner.core.new_spec(D, "g", shape))
    owner.submit(task)
    owner.receive(MAKER, m.Steal(1, shape, 0.05))
    assert task.thief is not None
    assert kept(owner) == []


def test_a_long_iteration_sends_a_result_to_its_owner_now_and_then():
    owner, steps = two_hosts(), []
    owner.spec.peak_s = lineage.REPLAY_S_MAX / 2.5
    for _ in range(9):
        steps.append(owner.submit(*steps[-1:]))
    owner.steal()
    stays = []
    for step in steps[:8]:
        stays.append(kept(owner) == [step.seq])
        owner.done(step, *((m.STORED, (step.seq, 20_000, MAKER)) if stays[-1] else (m.INLINE, b"x")))
    assert stays == [True, True, True, False] * 2
