"""Collective operations among actors or tasks, with the API of `ray.util.collective`. Requires torch.

Operations take torch tensors or NumPy arrays, block, and write their results in place. All members must make the same
calls in the same order, with equal shapes and dtypes, from one thread at a time. If a member exits without having
destroyed the group, all operations of the others raise RuntimeError. To recover, destroy and recreate it everywhere.
"""

import contextlib
import os
from collections.abc import Iterator, Sequence
from typing import Any

from zmesh._api import functions as api
from zmesh._base.extras import require
from zmesh._base.validation import INT32_MAX, as_integer
from zmesh.exceptions import ArgumentError, ConfigError, LocalProtocolError
from zmesh.util.collective._group import Group
from zmesh.util.collective.types import Backend, ReduceOp

__all__ = [
    "allgather",
    "allreduce",
    "barrier",
    "broadcast",
    "create_collective_group",
    "destroy_collective_group",
    "get_collective_group_size",
    "get_rank",
    "gloo_available",
    "init_collective_group",
    "is_group_initialized",
    "nccl_available",
    "recv",
    "reduce",
    "reducescatter",
    "send",
]

_groups: dict[str, Group] = {}


def gloo_available() -> bool:
    """Return whether torch is installed with gloo."""
    return _is_available(Backend.GLOO)


def nccl_available() -> bool:
    """Return whether torch is installed with NCCL."""
    return _is_available(Backend.NCCL)


def _is_available(backend: Backend) -> bool:
    try:
        from torch import distributed
    except ImportError:
        return False
    return bool(distributed.is_available() and distributed.is_backend_available(backend.lower()))


def init_collective_group(
    world_size: int, rank: int, backend: str = Backend.NCCL, group_name: str = "default", gloo_timeout: int = 30000
) -> None:
    """Add this process to a group, and wait until all its members have joined.

    Args:
        world_size: The number of members.
        rank: This member's number, starting at 0.
        backend: "nccl" or "gloo".
        group_name: A name that is unique in the program, or in its namespace if it has set one.
            A process can be in several groups.
        gloo_timeout: Milliseconds to wait for the other members, with either backend.

    Raises:
        ValueError: An argument is invalid or contradicts those of another member, or the backend is not installed.
        RuntimeError: This process is already a member, or another has died or is late.
    """
    _init(b"", world_size, rank, backend, group_name, gloo_timeout)


def _init(scope: bytes, world_size: int, rank: int, backend: str, group_name: str, gloo_timeout: int) -> None:
    world_size = as_integer("world_size", world_size, 1, INT32_MAX)
    rank = as_integer("rank", rank, 0, world_size - 1)
    timeout_s = as_integer("gloo_timeout", gloo_timeout, 1, INT32_MAX) / 1000
    require("zmesh.util.collective", "torch")
    if not _is_available(Backend(backend)):
        raise ConfigError(f'this build of torch lacks {Backend(backend)}. For CPU tensors, pass backend="gloo"')
    if group_name in _groups:
        raise LocalProtocolError(f"this process is already in the group {group_name!r}; destroy it first")
    _groups[group_name] = Group(group_name, world_size, rank, Backend(backend), timeout_s, scope)


def create_collective_group(
    actors: Sequence[Any],
    world_size: int,
    ranks: Sequence[int],
    backend: str = Backend.NCCL,
    group_name: str = "default",
    gloo_timeout: int = 30000,
) -> None:
    """Call `init_collective_group` in each actor after its earlier calls, and wait. The caller must not be one."""
    if len(actors) != world_size or sorted(ranks) != list(range(world_size)):
        raise ConfigError(
            f"world_size={world_size} requires {world_size} actors with the distinct ranks 0 to {world_size - 1}; got "
            f"{len(actors)} actors and the ranks {ranks}"
        )
    # The timeout should include neither the start of an actor nor its import of torch.
    api.get([actor.__zmesh_call__.remote(lambda _: gloo_available()) for actor in actors])
    scope = os.urandom(8)
    calls = [
        actor.__zmesh_call__.remote(_init_in_actor, scope, world_size, rank, backend, group_name, gloo_timeout)
        for actor, rank in zip(actors, ranks, strict=True)
    ]
    api.get(calls)


def _init_in_actor(_: object, *arguments: Any) -> None:
    _init(*arguments)


def destroy_collective_group(group_name: str = "default") -> None:
    """Remove this process from a group, if it is a member. The name can then be reused."""
    if group_name in _groups:
        _groups.pop(group_name).leave()


def is_group_initialized(group_name: str) -> bool:
    """Return whether this process is a member of a group."""
    return group_name in _groups


def get_rank(group_name: str = "default") -> int:
    """Return this process's rank in a group, or -1 if it is not a member."""
    return _groups[group_name].rank if group_name in _groups else -1


def get_collective_group_size(group_name: str = "default") -> int:
    """Return the number of members of a group, or -1 if this process is not one."""
    return _groups[group_name].size if group_name in _groups else -1


def allreduce(tensor: Any, group_name: str = "default", op: ReduceOp = ReduceOp.SUM) -> None:
    """Replace every member's tensor with the element-wise reduction of all."""
    with _output(tensor) as buffer:
        _get_group(group_name).run("allreduce", buffer, _torch_op(op))


def reduce(tensor: Any, dst_rank: int = 0, group_name: str = "default", op: ReduceOp = ReduceOp.SUM) -> None:
    """Replace the tensor of `dst_rank` with the element-wise reduction of all. The others stay unchanged."""
    group = _get_group(group_name)
    dst_rank = as_integer("dst_rank", dst_rank, 0, group.size - 1)
    with _output(tensor if group.rank == dst_rank else _input(tensor).clone()) as buffer:
        group.run("reduce", buffer, dst_rank, _torch_op(op))


def broadcast(tensor: Any, src_rank: int = 0, group_name: str = "default") -> None:
    """Replace every member's tensor with that of `src_rank`."""
    group = _get_group(group_name)
    src_rank = as_integer("src_rank", src_rank, 0, group.size - 1)
    with _output(_input(tensor) if group.rank == src_rank else tensor) as buffer:
        group.run("broadcast", buffer, src_rank)


def allgather(tensor_list: Sequence[Any], tensor: Any, group_name: str = "default") -> None:
    """Copy the tensor of rank i into `tensor_list[i]` on every member."""
    group = _get_group(group_name)
    _check_list(group, tensor_list, tensor)
    with contextlib.ExitStack() as outputs:
        group.run("allgather", [outputs.enter_context(_output(item)) for item in tensor_list], _input(tensor))


def reducescatter(
    tensor: Any, tensor_list: Sequence[Any], group_name: str = "default", op: ReduceOp = ReduceOp.SUM
) -> None:
    """Replace the tensor of rank i with the element-wise reduction of every member's `tensor_list[i]`."""
    group = _get_group(group_name)
    _check_list(group, tensor_list, tensor)
    own_part = _input(tensor_list[group.rank]).clone()
    with _output(tensor) as buffer:
        for rank, item in enumerate(tensor_list):
            reduce(own_part if rank == group.rank else item, rank, group_name, op)
        buffer.copy_(own_part)


def barrier(group_name: str = "default") -> None:
    """Wait until every member has called this function."""
    import torch

    allreduce(torch.zeros(1, device="cuda" if _get_group(group_name).backend is Backend.NCCL else "cpu"), group_name)


def send(tensor: Any, dst_rank: int, group_name: str = "default") -> None:
    """Send a tensor to another member, which must call `recv`."""
    group = _get_group(group_name)
    group.run("send", [_input(tensor)], _check_peer(group, "dst_rank", dst_rank), 0)


def recv(tensor: Any, src_rank: int, group_name: str = "default") -> None:
    """Replace a tensor with the one that another member sends."""
    group = _get_group(group_name)
    with _output(tensor) as buffer:
        group.run("recv", [buffer], _check_peer(group, "src_rank", src_rank), 0)


def _get_group(name: str) -> Group:
    if name not in _groups:
        raise LocalProtocolError(f"this process is not in the group {name!r}. Call init_collective_group() first")
    return _groups[name]


def _check_peer(group: Group, name: str, rank: int) -> int:
    if rank == group.rank:
        raise ConfigError(f"{name} must be another member; got this member's own rank, {rank}")
    return as_integer(name, rank, 0, group.size - 1)


def _check_list(group: Group, tensors: Sequence[Any], like: Any) -> None:
    shapes, shape = [tuple(item.shape) for item in tensors], tuple(like.shape)
    if shapes != [shape] * group.size:
        raise ConfigError(f"tensor_list must hold {group.size} tensors of shape {shape}; got {shapes}")


def _torch_op(op: ReduceOp) -> Any:
    from torch import distributed

    return getattr(distributed.ReduceOp, ReduceOp(op).name)


def _input(value: Any) -> Any:
    """Return a contiguous tensor, which shares the value's memory if possible. The backends ignore strides."""
    import numpy
    import torch

    if isinstance(value, numpy.ndarray):
        return torch.from_numpy(numpy.require(value, requirements=["C", "W"]))
    if not isinstance(value, torch.Tensor):
        raise ArgumentError(f"expected a torch tensor or a NumPy array; got {type(value).__name__}")
    return value.detach().contiguous()


@contextlib.contextmanager
def _output(value: Any) -> Iterator[Any]:
    """Yield `_input(value)`, and write it back if it is a copy."""
    buffer, flags = _input(value), getattr(value, "flags", None)
    if flags is not None and not flags.writeable:
        raise ConfigError("cannot write the result into a read-only array, such as one from the object store. Copy it")
    yield buffer
    if flags is None and not value.is_contiguous():
        value.detach().copy_(buffer)
    elif flags is not None and not flags.c_contiguous:
        value[...] = buffer.numpy()
