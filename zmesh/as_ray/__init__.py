"""Makes `import ray` give zmesh, for programs and libraries written for Ray. See docs/start/coming-from-ray.md."""

import os
import sys

from zmesh._runtime.program import ray_mode

__all__ = ["enable", "is_enabled"]


def enable() -> None:
    """Make `import ray` give zmesh in this program, its subprocesses, and its workers on every host.

    This hides an installed Ray, and makes `ray_semantics=True` the default of `zmesh.init`. Call it before importing
    any library that uses Ray. It cannot be undone. `zmesh as-ray COMMAND` does the same without a change to the code.

    Raises:
        ImportError: Ray itself is already imported.
    """
    if sys.modules.get("ray") is not None and "zmesh.as_ray._importer" not in sys.modules:
        raise ImportError(
            "Ray is already imported, so zmesh cannot stand in for it: call zmesh.as_ray.enable() before importing "
            "any library that uses Ray. In a notebook, restart the kernel first"
        )
    if version := os.environ.get("ZMESH_RAY_VERSION"):
        from zmesh.as_ray._metadata import directory_for

        sys.path.insert(0, directory_for(version))
    ray_mode.stand_in()


def is_enabled() -> bool:
    """Return whether `import ray` gives zmesh in this process."""
    return ray_mode.is_standing_in()
