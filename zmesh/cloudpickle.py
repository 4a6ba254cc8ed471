"""Re-exports `cloudpickle`, for programs that import it as `ray.cloudpickle`."""

from cloudpickle import CloudPickler, Pickler, dump, dumps, load, loads

__all__ = ["CloudPickler", "Pickler", "dump", "dumps", "load", "loads"]
