"""Fails each file system call of each operation that stores user data, and checks what is stored afterwards.

Version 1 is written without faults, and version 2 with one. Then a version between them must open whole, and it must be
version 2 if the write reported success. The neighbours must be unchanged, and version 3 must be writable.

SQLite and Arrow's local file system fail by statement and by method, not by system call. Power failures are not
simulated here. The disk calls of Tune and Train are sampled unless ZMESH_FAULTS=all is set.
"""

import contextlib
import gc
import io
import logging
import os

import pytest

pytest.importorskip("fsspec")
pytest.importorskip("pyarrow")

from tests.storage import faults
from tests.storage.faults import CRASH, DISK, LOST_RESPONSE, ONCE, PERMANENT, STORE, Fault
from tests.storage.workloads import WORKLOADS, TrainResume
from zmesh._base.log import forget_warnings

# {name: neighbours that it matches as a pattern or a prefix, or becomes when it is parsed as a URL}
NAMES = {
    "run": ["run1"],
    "run[1]": ["run1"],
    "run*": ["run1"],
    "run?": ["run", "run1"],
    "run#2": ["run"],
    "run%31": ["run1"],
    "run::2": ["run"],
    "100% café": ["100%25%20caf%C3%A9"],
    "é [1]*?#%": ["é 1ab#%", "é [1]*"],
}
SAMPLE = 3  # faults in each sweep that is not marked slow
RUN_SAMPLE = None if os.environ.get("ZMESH_FAULTS") == "all" else 15  # of the hundreds of disk calls of a run


class Sweep:
    """A workload at version 1, beside neighbours that hold the same files."""

    def __init__(self, root, kind, place, name):
        parent = {"path": f"{root}/data", "file-url": f"file://{root}/data", "store": "faulty://bucket"}[place]
        self.root, self.workload, self.problems = root, kind(parent, name), []
        self.workload.write(1)
        state, self.folders = faults.read_state(root), []
        for files, top in zip(state, (f"{root}/data", "bucket"), strict=True):
            own = {path: content for path, content in files.items() if f"{path}/".startswith(f"{top}/{name}/")}
            for neighbour in NAMES[name]:
                self.folders.append(f"{top}/{neighbour}/")
                files |= {path.replace(f"{top}/{name}", f"{top}/{neighbour}", 1): own[path] for path in own}
        self.initial = state
        gc.collect()
        gc.freeze()  # keeps the collections after each fault short
        assert self.neighbours(state), "nothing was stored under this name"

    def neighbours(self, state):
        return {path: files[path] for files in state for path in files if path.startswith(tuple(self.folders))}

    def write(self, fault):
        """Write version 2 and read it back under a fault. Return whether the write reported success."""
        self.reset(self.initial)
        forget_warnings()  # each fault stands for one program
        said, succeeded = io.StringIO(), False
        handler, log = logging.StreamHandler(said), logging.getLogger("zmesh")
        log.addHandler(handler)
        try:
            with fault.injected(), contextlib.redirect_stderr(said):
                self.workload.write(2)
                succeeded = not (self.workload.only_warns and said.getvalue())
                assert not succeeded or self.workload.read() == 2, "success was reported, but version 2 is not read"
        except Exception as error:
            if isinstance(error, AssertionError) or fault.failed_call is None:
                self.problems.append(f"{fault.failed_call}: {error!r}")
        finally:
            log.removeHandler(handler)
        return succeeded

    def reset(self, state):
        gc.collect()  # closes what a failed write has left open, as the end of its process would
        faults.restore_state(self.root, state)

    def check(self, call, succeeded):
        gc.collect()
        try:
            version = self.workload.read()
            assert version == 2 if succeeded else 1 <= version <= 2, f"found version {version}; {succeeded=}"
            self.workload.write(3)
            assert self.workload.read() == 3, "the next write was lost"
        except Exception as error:
            self.problems.append(f"{call}: {error!r}")
        if self.neighbours(faults.read_state(self.root)) != self.neighbours(self.initial):
            self.problems.append(f"{call}: a neighbour has changed")

    def run(self, device, mode, limit):
        counter = Fault(self.root, device, mode)
        self.check("no fault", self.write(counter))
        assert counter.calls, "the workload has bypassed the faulty device"
        count = len(counter.crashes) if mode == CRASH else counter.calls
        step = max(1, count // (limit or count))
        for index in range(step // 2, count, step):
            if mode == CRASH:
                call, state = counter.crashes[index]
                self.reset(state)
                self.check(f"crash before {call}", succeeded=False)
            else:
                fault = Fault(self.root, device, mode, index + 1)
                succeeded = self.write(fault)
                self.check(fault.failed_call, succeeded)
        return count

    def report(self):
        if self.problems:
            pytest.fail("\n".join(dict.fromkeys(self.problems)).replace(str(self.root), ""), pytrace=False)


def sweeps():
    for kind in WORKLOADS:
        targets = [("path", DISK), *[("store", STORE)] * kind.takes_urls]
        targets += [("store", DISK)] * issubclass(kind, TrainResume)  # the local copy of a run
        for place, device in targets:
            for mode in (ONCE, PERMANENT, CRASH, *[LOST_RESPONSE] * (device == STORE)):
                case, name = (kind, place, device, mode), f"{kind.__name__}-{place}-{device}-{mode}"
                limit = RUN_SAMPLE if issubclass(kind, TrainResume) and device == DISK else None
                yield pytest.param(*case, "é [1]*?#%", limit, id=f"{name}-odd", marks=pytest.mark.slow)
                if mode == ONCE and device == STORE:
                    yield pytest.param(*case, "run", None, id=f"{name}-plain", marks=pytest.mark.slow)
                if mode in (ONCE, CRASH) and (place, device) != ("store", DISK):
                    yield pytest.param(*case, "run", SAMPLE, id=f"{name}-sample")


@pytest.mark.filterwarnings("ignore::ResourceWarning")
@pytest.mark.parametrize(("kind", "place", "device", "mode", "name", "limit"), list(sweeps()))
@pytest.mark.expects_warnings(
    "actors.state_not_saved", "data.interrupted_write", "jobs.unsaved_records", "memo.not_saved", "tune.not_saved"
)
def test_a_fault_at_any_call_loses_nothing(root, kind, place, device, mode, name, limit, record_property):
    sweep = Sweep(root, kind, place, name)
    record_property("calls", sweep.run(device, mode, limit))
    sweep.report()


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("place", [pytest.param("file-url", marks=pytest.mark.slow), "store"])
@pytest.mark.parametrize("kind", [kind for kind in WORKLOADS if kind.takes_urls])
def test_a_name_in_a_url_is_literal(root, kind, place, name):
    sweep = Sweep(root, kind, place, name)
    sweep.check("no fault", sweep.write(Fault(root, STORE, ONCE)))
    sweep.report()
