"""Type aliases for the public signatures of Train."""

from collections.abc import Callable
from typing import Any

TrainingFunction = Callable[[], object] | Callable[[Any], object]  # takes no arguments, or the config
