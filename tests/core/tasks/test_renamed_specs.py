"""A function with several task names, from its owner to a worker."""

import gc

from tests.core.roles.client_harness import CPU, D, Driver, W, Worker
from zmesh._core.records import Spec
from zmesh._wire import messages as m


class Pair:
    """A driver with one function and one attached worker."""

    def __init__(self):
        self.driver, self.worker, self.records = Driver(), Worker(), []
        self.base = self.driver.core.new_spec(D, "base", CPU, blob=b"code", digest=b"digest")
        self.worker.attach()
        (steal,) = self.worker.take_sent(D)
        self.driver.receive(W, steal)

    def run(self, name=None):
        """Run one task, and return the name and code that the worker used."""
        driver, worker = self.driver, self.worker
        task = driver.submit(driver.core.rename_spec(self.base, name, "a.py:1") if name else self.base)
        driver.pass_time(0.01)
        (work,) = driver.take_sent(W)
        self.records += work.specs
        worker.receive(D, work)
        spec = worker.core.next(0).spec
        worker.core.finished(m.INLINE, b"r", [], 1, 1.0)
        worker.core.next(1.0)
        for message in worker.take_sent(D):
            driver.receive(W, message)
        assert task.value == b"r"
        driver.core.references.drop(task)
        driver.core.effects.clear()
        return spec.name, spec.blob


def test_differently_named_tasks_share_one_serialized_function():
    pair = Pair()
    assert [pair.run("a"), pair.run(), pair.run("b")] == [("a", b"code"), ("base", b"code"), ("b", b"code")]
    assert sum(b"code" in record for record in pair.records) == 1


def test_evicting_an_unused_task_name_does_not_unload_its_function():
    pair = Pair()
    pair.run("a")
    pair.run("b")
    gc.collect()
    assert pair.run("c") == ("c", b"code")
    assert (pair.base.index + 1,) in pair.records
    assert pair.worker.core.thief.take_forgotten() == []


def test_a_copy_of_a_spec_has_all_of_its_attributes():
    names = [name for name in Spec.__slots__ if name not in ("__weakref__", "index")]
    spec = Spec(0, D, "base", CPU)
    for name in names:
        setattr(spec, name, object())
    copy = spec._copy(1)
    assert [getattr(copy, name) for name in names] == [getattr(spec, name) for name in names]
