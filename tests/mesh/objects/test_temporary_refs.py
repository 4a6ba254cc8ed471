"""An object stays alive while its ref is being sent, even if nothing else holds the ref."""

import os

import pytest

import zmesh
from zmesh._runtime.session.actors import Actors
from zmesh._runtime.session.tasks import Tasks
from zmesh._runtime.session.values import Values

pytestmark = pytest.mark.slow


def free_dropped_after(patch, cls, name):
    """Process dropped refs as soon as a method returns, as another thread may."""
    method = getattr(cls, name)

    def call(self, *args, **kwargs):
        result = method(self, *args, **kwargs)
        with self._session.reactor.turn() as now:
            self._session.reactor.pump(now)
        return result

    patch.setattr(cls, name, call)


@pytest.fixture(scope="module", autouse=True)
def mesh():
    with pytest.MonkeyPatch.context() as patch, zmesh.init("local", num_cpus=1):
        for cls, name in ((Values, "pack"), (Values, "pack_call"), (Tasks, "register"), (Tasks, "captured")):
            free_dropped_after(patch, cls, name)
        patch.setattr(Tasks, "refs_of", after_freeing(Tasks.refs_of))
        free_dropped_after(patch, Actors, "prepare")
        yield


def after_freeing(refs_of):
    def call(self, entries):
        with self._session.reactor.turn() as now:
            self._session.reactor.pump(now)
        return refs_of(self, entries)

    return call


class Stored:
    """Arrives as a list with a ref that is made during pickling."""

    def __reduce__(self):
        return list, ([zmesh.put("value")],)


@zmesh.remote
class Holder:
    def __init__(self, value=None):
        self.value = value

    def own(self):
        return self.value

    def read(self, refs=None):
        return zmesh.get((refs or self.value)[0])


def test_large_constructor_argument_stays_alive_until_the_detached_actor_receives_it():
    large = os.urandom(40_000)
    actor = Holder.options(name="large", lifetime="detached").remote(large)
    assert zmesh.get(actor.own.remote(), timeout=60) == large


def test_a_ref_created_during_pickling_can_be_read_by_the_receiver():
    captured = Stored()
    results = [
        zmesh.remote(lambda refs: zmesh.get(refs[0])).remote(Stored()),
        zmesh.remote(lambda: zmesh.get(captured[0])).remote(),
        Holder.remote().read.remote(Stored()),
        Holder.options(name="named").remote(Stored()).read.remote(),
        zmesh.get(zmesh.put(Stored()))[0],
        zmesh.get(zmesh.remote(lambda: Stored()).remote())[0],
    ]
    assert zmesh.get(results, timeout=60) == ["value"] * len(results)
