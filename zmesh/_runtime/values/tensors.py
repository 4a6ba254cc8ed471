"""Pickles the CPU storage of a torch tensor as an out-of-band buffer, like an array.

torch itself calls `torch.save` for each storage, which copies the data several times. Only the storage is replaced
here, so torch still rebuilds dtypes, strides, subclasses and autograd flags. The pickle refers to no zmesh code.

By default, the reader copies the data into a new tensor, because torch cannot resize a tensor whose memory it did not
allocate. Setting one of SHARE_VARIABLES to 1 makes large tensors use the shared memory directly.
"""

import functools
import os
from contextlib import AbstractContextManager
from operator import methodcaller
from typing import Any

from zmesh._base.pickling import Call
from zmesh._runtime.values.state import THREAD

SHARE_VARIABLES = ("ZMESH_SHARE_TENSORS", "RAY_ENABLE_ZERO_COPY_TORCH_TENSORS")
SHARED_BYTES_MIN = 64 * 1024


def native_format() -> AbstractContextManager[None]:
    """Within this block, pickle tensors in torch's own format. Affects only the calling thread.

    Use this for pickles that are stored, because later torch versions promise to read that format.
    """
    return THREAD.using(uses_torch_format=True)


def as_buffer(storage: Any) -> Any:
    """Return what to pickle in place of a TypedStorage."""
    import numpy
    import torch

    untyped = storage._untyped_storage
    is_quantized = str(storage.dtype).startswith("torch.q")
    if THREAD.uses_torch_format or is_quantized or untyped.device.type != "cpu" or not untyped.nbytes():
        return storage
    # Avoid `.numpy()`, which would make the original tensor impossible to resize.
    try:
        data = torch.empty(0, dtype=torch.uint8, device="cpu").set_(untyped)
        data.view(storage.dtype)
        array = numpy.from_dlpack(data)
    except RuntimeError, BufferError:  # for example, the size is not a multiple of the element size
        return storage
    is_shared = array.nbytes >= SHARED_BYTES_MIN and any(os.environ.get(name) == "1" for name in SHARE_VARIABLES)
    tensor = Call(torch.from_numpy if is_shared else functools.partial(torch.tensor, device="cpu"), array)
    return Call(methodcaller("_typed_storage"), Call(methodcaller("view", storage.dtype), tensor))
