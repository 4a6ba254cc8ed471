"""Chains of dependencies that are longer than Python's recursion limit."""

import time

import pytest

import zmesh
from zmesh.exceptions import TaskCancelledError

LENGTH = 1200


@pytest.fixture(scope="module", autouse=True)
def mesh():
    with zmesh.init("local", num_cpus=2):
        yield


@zmesh.remote
def fail_on(signal):
    while not signal.exists():
        time.sleep(0.02)
    raise ValueError("bad input")


@zmesh.remote
def first(*values):
    return values[0]


@zmesh.remote(num_returns=2)
def twice(value):
    return value, value


@zmesh.remote(num_cpus=0)
class Echo:
    def __init__(self, value=None):
        self.value = value

    def echo(self, value=None):
        return value


LINKS = {
    "task": lambda ref, actor: first.remote(ref),
    "two results": lambda ref, actor: first.remote(*twice.remote(ref)),
    "diamond": lambda ref, actor: first.remote(first.remote(ref), first.remote(ref)),
    "actor call": lambda ref, actor: actor.echo.remote(ref),
    "constructor": lambda ref, actor: Echo.remote(ref).echo.remote(),
}


@pytest.mark.parametrize("error", [ValueError, TaskCancelledError])
@pytest.mark.parametrize("link", LINKS)
def test_a_failure_propagates_through_a_long_dependency_chain_and_the_driver_continues(link, error, tmp_path):
    actor = Echo.remote()
    head = tail = fail_on.remote(tmp_path / "signal")
    for _ in range(LENGTH):
        tail = LINKS[link](tail, actor)
    assert "fail_on" in zmesh.explain(tail)
    if error is ValueError:
        (tmp_path / "signal").touch()
    else:
        zmesh.cancel(head)
    expected = zmesh.exceptions.ActorDiedError if (link, error) == ("constructor", TaskCancelledError) else error
    with pytest.raises(expected):
        zmesh.get(tail, timeout=120)
    assert zmesh.get(actor.echo.remote(first.remote(1)), timeout=120) == 1


def test_a_chain_of_nested_refs_is_read_and_freed():
    ref = zmesh.put([])
    for _ in range(LENGTH):
        ref = zmesh.put([ref])
    assert len(zmesh.get(first.remote(ref))) == 1
    del ref
    assert zmesh.get(first.remote(1), timeout=120) == 1
