"""The dashboard: a small web server that shows a mesh, and changes nothing. docs/dashboard.md shows the page.

It is an ordinary client of the mesh: it asks while a page is open, and its end harms nothing.
"""

import importlib.util

NEEDS = "the dashboard needs some packages: pip install prometheus_client starlette uvicorn"


def is_installed() -> bool:
    """Return whether the packages of the extra `watch` are there."""
    return all(importlib.util.find_spec(name) is not None for name in ("prometheus_client", "starlette", "uvicorn"))
