"""The enumerations of `zmesh.util.collective`."""

import enum

__all__ = ["Backend", "ReduceOp"]


class Backend(enum.StrEnum):
    """The library that transfers tensors: NCCL between GPUs, or gloo. Names are case-insensitive."""

    NCCL = "NCCL"
    GLOO = "GLOO"

    @classmethod
    def _missing_(cls, value: object) -> "Backend | None":
        return cls.__members__.get(str(value).upper().removeprefix("TORCH_"))


class ReduceOp(enum.Enum):
    """How the members' tensors are combined."""

    SUM = 0
    PRODUCT = 1
    MIN = 2
    MAX = 3
