"""CPython's own tests of `multiprocessing`, run on `zmesh.util.multiprocessing`."""

import unittest

import pytest

import zmesh
from tests.mesh.util import cpython
from zmesh.util import multiprocessing as substitute

pytestmark = pytest.mark.slow  # they sleep for seconds

upstream = cpython.load("_test_multiprocessing")

EXCLUDED = {  # {excluded test: reason}
    **dict.fromkeys(("test_kill", "test_terminate"), "they call the standard class's methods"),
    **dict.fromkeys(("test_interrupt", "test_interrupt_no_handler"), "likewise; test_processes.py covers them"),
    **{
        f"test_forkserver_{case}": "it tests the standard fork server"
        for case in ("auth_is_enabled", "without_auth_fails")
    },
    **{f"TestLockWithManager.test_{kind}_locked_2processes": "it skips" for kind in ("lock", "rlock")},
    **dict.fromkeys(("test_process", "test_sentinel", "test_many_processes"), "they need the process's pid or pipe"),
    **dict.fromkeys(("test_rawvalue", "test_rawarray"), "hosts share no memory"),
    **dict.fromkeys(("test_getobj_getlock", "test_getobj_getlock_obj"), "hosts share no memory"),
    **{f"TestConditionWithoutManager.test_notify{end}": "they read private counters" for end in ("", "_all", "_n")},
    **dict.fromkeys(("test_repr", "test_repr_lock", "test_repr_rlock"), "the classes have other names"),
    "test_set_executable": "each host has its own interpreter",
    "test_stderr_flush": "the parent prints the traceback",
    "test_queue_feeder_donot_stop_onexc": "`put` raises for an item that cannot be pickled, instead of dropping it",
    "test_dict_iter": "it iterates over a copy of the keys, so a change meanwhile is no error",
    **dict.fromkeys(("test_child_fd_inflation", "test_forkserver_sigint", "test_forkserver_sigkill"), "they skip"),
    "TestQueueWithManager.test_queue_feeder_on_queue_feeder_error": "it skips",
    "TestSemaphoreWithManager.test_timeout": "it skips",
    "test_close": "a closed process can still be examined",
    **dict.fromkeys(("test_recursion", "test_subclassing", "test_thousand"), "they use a Pipe"),
    **dict.fromkeys(("test_parent_process", "test_parent_process_attributes"), "the parent may be on another host"),
}
NAMES = [
    "Queue",
    "JoinableQueue",
    "Lock",
    "RLock",
    "Semaphore",
    "BoundedSemaphore",
    "Condition",
    "Event",
    "Barrier",
    "Value",
    "Array",
]


@pytest.fixture(scope="module", autouse=True)
def mesh():
    with zmesh.init("local", num_cpus=2), substitute.Manager() as manager:
        for name in [*NAMES, "list", "dict", "Namespace"]:
            setattr(WithManager, name, staticmethod(getattr(manager, name)))
        WithManager.manager = manager
        yield


class WithManager:
    TYPE = "manager"
    Process = substitute.Process


class WithoutManager:
    TYPE = "processes"
    Process = substitute.Process
    active_children = staticmethod(substitute.active_children)
    current_process = staticmethod(substitute.current_process)


for name in NAMES:
    setattr(WithoutManager, name, staticmethod(getattr(substitute, name)))

for kind in [
    "Process",
    "SubclassingProcess",
    "Queue",
    "Lock",
    "Semaphore",
    "Condition",
    "Event",
    "Barrier",
    "Value",
    "Array",
    "Containers",
]:
    cases = getattr(upstream, f"_Test{kind}")
    for mixin in (WithManager, WithoutManager):
        uses_shared_memory = (kind, mixin) == ("Barrier", WithoutManager)  # for the records of the tests themselves
        if mixin.TYPE in cases.ALLOWED_TYPES and not uses_shared_memory:
            name = f"Test{kind}{mixin.__name__}"
            excluded = [test.rpartition(".")[2] for test in EXCLUDED if test.rpartition(".")[0] in ("", name)]
            globals()[name] = type(name, (mixin, cases, unittest.TestCase), dict.fromkeys(excluded))
del cases
