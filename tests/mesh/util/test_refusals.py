"""A pool does not end in silence if the mesh could not run its calls."""

import os

import pytest

import zmesh
from zmesh.util.multiprocessing import Pool

pytestmark = pytest.mark.usefixtures("mesh")

BROKEN = {"runtime_env": {"py_executable": "/no/python"}}


@pytest.fixture(scope="module")
def mesh():
    with zmesh.init("local", num_cpus=1):
        yield


def test_join_and_exit_raise_an_error_that_nobody_has_seen():
    pool = Pool(1, options=BROKEN)
    pool.apply_async(abs, [1])
    pool.close()
    with pytest.raises(Exception, match="py_executable"):
        pool.join()
    with pytest.raises(Exception, match="py_executable"), Pool(1, options=BROKEN) as pool:
        pool.apply_async(abs, [1]).wait()
    with pytest.raises(Exception, match="py_executable"), zmesh.Executor(1, options=BROKEN) as executor:
        executor.submit(abs, 1)


def test_an_error_that_was_fetched_is_not_raised_again():
    with zmesh.Executor(1, options=BROKEN) as executor, pytest.raises(Exception, match="py_executable"):
        executor.submit(abs, 1).result()
    with zmesh.Executor(1, options=BROKEN) as executor:
        assert "py_executable" in str(executor.submit(abs, 1).exception())


@pytest.mark.parametrize(("initializer", "call"), [(None, "1 / 0"), (None, "os._exit(1)"), (os.abort, "1")])
def test_the_failures_of_the_standard_library_stay_in_their_futures(initializer, call):
    with zmesh.Executor(1, initializer=initializer) as executor:
        future = executor.submit(lambda: eval(call, {"os": os}))
    assert future.exception() is not None
