"""joblib's own tests of `Parallel` that are parametrized by backend, run on the mesh."""

from collections.abc import Iterator
from typing import Any

import pytest

import zmesh

# They sleep for seconds. joblib is in the extra `libraries`.
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("default")]
joblib = pytest.importorskip("joblib", reason="in the extra `libraries`")
upstream = pytest.importorskip("joblib.test.test_parallel")

EXCLUDED = {  # {excluded test: reason}
    "test_auto_memmap_on_arrays_from_generator": "arrays are objects of the mesh, not files",
    "test_memmapping_leaks": "the same",
    "test_backend_batch_statistics_reset": "it reads the attributes with which joblib sizes its own batches",
    "test_multiple_generator_call_separated_gc": "is for the backends that it names",
    "test_nested_parallelism_limit": "the same",
    "test_nested_parallel_warnings": "the same",
    "test_thread_bomb_mitigation": "a RecursionError may be too deep to be pickled, as with loky",
    "test_nested_backend_in_sequential": "all CPUs are the default for n_jobs, not one",
}
BACKENDS = ("backend", "parent_backend", "child_backend", "outer_backend", "inner_backend")
VALUES: dict[str, list[Any]] = {  # {upstream parameter: the values used here}
    **{name: ["zmesh"] for name in BACKENDS},
    "context": [joblib.parallel_config],
    "n_jobs": [2],
    "verbose": [100],
}
PROGRAM_S = 100.0  # joblib allows a subprocess 10 s, which is too little on a busy machine
REGISTER = "from zmesh.util.joblib import register; register()\n"


@pytest.fixture(scope="module", autouse=True)
def mesh() -> Iterator[None]:
    from zmesh.util.joblib import register

    register()
    with zmesh.init("local", num_cpus=2):
        yield


def on_the_mesh(mark: Any) -> Any:
    """Return a test's mark with its parameter values replaced by those in VALUES."""
    if mark.name == "parametrize" and mark.args[0] in VALUES:
        return pytest.mark.parametrize(mark.args[0], VALUES[mark.args[0]]).mark
    return mark


def check_program(
    command: list[str], timeout: float = 0, *, check: Any = upstream.check_subprocess_call, **rest: Any
) -> None:
    """Call joblib's `check_subprocess_call` with a longer timeout."""
    del timeout
    check(command, timeout=PROGRAM_S, **rest)


upstream.check_subprocess_call = check_program
for name, value in list(vars(upstream).items()):
    if isinstance(value, str) and "from joblib import" in value:  # a program that a test runs
        setattr(upstream, name, value.replace("from joblib import", f"{REGISTER}from joblib import"))
    marks = [mark for mark in getattr(value, "pytestmark", []) if mark.name != "xfail"]  # loky fails
    named = {mark.args[0] for mark in marks if mark.name == "parametrize"}
    if name.startswith("test_") and name not in EXCLUDED and named & set(BACKENDS):
        value.pytestmark = [on_the_mesh(mark) for mark in marks]
        globals()[name] = value
