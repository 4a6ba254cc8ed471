"""joblib's own tests of `Parallel`, run on the workers of the mesh: those that can be told which backend to use."""

from collections.abc import Iterator
from typing import Any

import pytest

import zmesh

# They sleep for seconds. joblib is in the extra `libraries`.
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("default")]
joblib = pytest.importorskip("joblib", reason="in the extra `libraries`")
theirs = pytest.importorskip("joblib.test.test_parallel")

DIFFERS = {  # {a test that does not hold: why}
    "test_auto_memmap_on_arrays_from_generator": "arrays are objects of the mesh, not files",
    "test_memmapping_leaks": "the same",
    "test_multiple_generator_call_separated_gc": "is for the backends that it names",
    "test_nested_parallelism_limit": "the same",
    "test_nested_parallel_warnings": "the same",
    "test_thread_bomb_mitigation": "a RecursionError may be too deep to be pickled, as with loky",
    "test_nested_backend_in_sequential": "all CPUs are the default for n_jobs, not one",
}
BACKENDS = ("backend", "parent_backend", "child_backend", "outer_backend", "inner_backend")
VALUES: dict[str, list[Any]] = {  # {a parameter of theirs: its values here}
    **{name: ["zmesh"] for name in BACKENDS},
    "context": [joblib.parallel_config],
    "n_jobs": [2],
    "verbose": [100],
}
PROGRAM_S = 100.0  # theirs give a program 10 s, which is little on a busy machine
REGISTER = "from zmesh.util.joblib import register; register()\n"


@pytest.fixture(scope="module", autouse=True)
def mesh() -> Iterator[None]:
    from zmesh.util.joblib import register

    register()
    with zmesh.init("local", num_cpus=2):
        yield


def on_the_mesh(mark: Any) -> Any:
    """Return a mark of a test with no backend in it but this one, and few other values."""
    if mark.name == "parametrize" and mark.args[0] in VALUES:
        return pytest.mark.parametrize(mark.args[0], VALUES[mark.args[0]]).mark
    return mark


def check_program(
    command: list[str], timeout: float = 0, *, check: Any = theirs.check_subprocess_call, **rest: Any
) -> None:
    """Do what joblib's function does, with time enough."""
    del timeout
    check(command, timeout=PROGRAM_S, **rest)


theirs.check_subprocess_call = check_program
for name, value in list(vars(theirs).items()):
    if isinstance(value, str) and "from joblib import" in value:  # a program that a test runs
        setattr(theirs, name, value.replace("from joblib import", f"{REGISTER}from joblib import"))
    marks = [mark for mark in getattr(value, "pytestmark", []) if mark.name != "xfail"]  # loky fails
    named = {mark.args[0] for mark in marks if mark.name == "parametrize"}
    if name.startswith("test_") and name not in DIFFERS and named & set(BACKENDS):
        value.pytestmark = [on_the_mesh(mark) for mark in marks]
        globals()[name] = value
