"""The settings with which a function is registered."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from zmesh._wire.specs import SpecOptions


class Settings(NamedTuple):
    """The `options` go to workers, and `retry_classes` into the function's pickle. The rest stay in the `Spec`."""

    options: SpecOptions
    fallbacks: Sequence[dict[str, int]] = ()
    max_retries: int = 3
    oom_retries: int = 1
    timeout_s: float | None = None
    priority: int = 0
    retry_classes: Any = ()

    def of_spec(self) -> dict[str, Any]:
        """Return the keyword arguments for `Spec`."""
        return {name: value for name, value in self._asdict().items() if name != "retry_classes"}
