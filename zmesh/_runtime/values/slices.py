"""Pickles a slice of an Arrow array or torch tensor without including the rest of the underlying buffer.

Both libraries pickle whole buffers, so ten rows of a table would cost as much as the table. Tables, record batches and
chunked arrays are pickled through their arrays.
"""

import functools
import sys
from collections.abc import Callable
from typing import Any

from zmesh._base.pickling import DispatchTable
from zmesh._runtime.values import arrays, shared_arrays, tensors
from zmesh._runtime.values.state import THREAD

# A slice is copied before pickling if its underlying buffers are larger than SLACK times the size of its elements, plus
# SLACK_BYTES.
SLACK = 1.25
SLACK_BYTES = 1024  # unused buffer bytes that are always tolerated


class _FoundReducers:
    """The reducers for the libraries that were imported when `sys.modules` had `module_count` entries."""

    def __init__(self) -> None:
        self.module_count = 0
        self.reducers: DispatchTable = {}


_found = _FoundReducers()


def reducers() -> DispatchTable:
    """Return pickle reducers for the arrays of NumPy, Arrow and torch, if those libraries have been imported."""
    module_count = len(sys.modules)
    if module_count != _found.module_count:
        _found.reducers = _found.reducers | _find_reducers()
        # Update the count last, so that another thread cannot skip the scan and see an incomplete table.
        _found.module_count = module_count
    return _found.reducers


def _find_reducers() -> DispatchTable:
    table: DispatchTable = {}
    ndarray = getattr(sys.modules.get("numpy"), "ndarray", None)
    if isinstance(ndarray, type):
        table[ndarray] = arrays.reduce_array
    arrow_array = getattr(sys.modules.get("pyarrow"), "Array", None)
    if isinstance(arrow_array, type):
        classes = [arrow_array]
        for cls in classes:
            classes += cls.__subclasses__()
            table[cls] = functools.partial(_reduce, _compact_arrow_array)
    tensor = getattr(sys.modules.get("torch"), "Tensor", None)
    if isinstance(tensor, type):
        table[tensor] = _reduce_tensor
    storage = getattr(sys.modules.get("torch.storage"), "TypedStorage", None)
    if isinstance(storage, type):
        table[storage] = functools.partial(_reduce, tensors.as_buffer)
    return table


def _reduce(compact: Callable[[Any], Any], value: Any) -> Any:
    """Return a reduce tuple for a compact copy of a slice.

    The copy is skipped if the pickle is made only to detect changes, in which case `THREAD.ref_lists` is empty.
    """
    # Any protocol number works here, because neither Arrow nor torch looks at it.
    return (compact(value) if THREAD.ref_lists else value).__reduce_ex__(2)


def _reduce_tensor(tensor: Any) -> Any:
    import torch

    reduced = _reduce(_compact_tensor, tensor)
    is_plain = tensor.is_cpu and tensor.layout == torch.strided and not tensor.is_nested and tensor.numel()
    if is_plain and not THREAD.uses_torch_format and tensor.is_shared():
        return *reduced, True, None, None, shared_arrays.note_tensor
    return reduced


def _compact_arrow_array(array: Any) -> Any:
    import pyarrow

    try:
        total_bytes = array.get_total_buffer_size()
        if total_bytes <= SLACK_BYTES:
            return array
        # `concat_arrays` normally makes a compact copy, but for these view types it would keep the whole data buffers.
        # Casting to a plain binary type and back copies only the data in use.
        if array.type in (pyarrow.string_view(), pyarrow.binary_view()):
            plain = array.cast(pyarrow.large_binary())
            return plain.cast(array.type) if _wasteful(total_bytes, plain.nbytes + 16 * len(array)) else array
        return pyarrow.concat_arrays([array]) if _wasteful(total_bytes, array.nbytes) else array
    except pyarrow.ArrowException:  # a type that this version cannot measure or copy
        return array


def _compact_tensor(tensor: Any) -> Any:
    import torch

    if tensor.layout != torch.strided or tensor.is_nested or tensor.device.type not in ("cpu", "cuda"):
        return tensor
    if not _wasteful(tensor.untyped_storage().nbytes(), tensor.numel() * tensor.element_size()):
        return tensor
    copy = tensor.detach().clone().requires_grad_(tensor.requires_grad)
    vars(copy).update(vars(tensor))
    return copy


def _wasteful(total_bytes: int, used_bytes: int) -> bool:
    return total_bytes > SLACK * used_bytes + SLACK_BYTES
