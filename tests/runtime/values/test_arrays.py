"""Arrays arrive as they would with NumPy's own pickle."""

import itertools
import pickle

import numpy as np
import pytest

from tests.runtime.values.support import inline

DTYPES = [*"?bBhHiIlLqQefdgFDG", ">f8", "<U3", "S2", "M8[s]", "m8[ms]", "O", "i4,f8", np.dtype("f8", metadata={"a": 1})]
SHAPES = [(), (0,), (1,), (2, 0), (4, 3), (2, 1, 3)]
LAYOUTS = [lambda a: a, lambda a: a.T, lambda a: a[::2] if a.ndim else a, lambda a: np.broadcast_to(a, (2, *a.shape))]


def described(array):
    dtype = array.dtype
    return type(array), dtype, dtype.type, dtype.metadata, array.shape, array.flags.f_contiguous, array.tolist()


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_an_array_arrives_as_it_does_with_numpys_own_pickle(dtype):
    for shape, layout, is_writable in itertools.product(SHAPES, LAYOUTS, (True, False)):
        array = layout(np.arange(int(np.prod(shape))).astype(dtype).reshape(shape))
        array.flags.writeable &= is_writable
        first, second = inline([array, array])
        assert first is second
        assert described(first) == described(pickle.loads(pickle.dumps(array, 5)))
        assert first.flags.writeable
