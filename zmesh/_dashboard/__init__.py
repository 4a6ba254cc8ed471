"""The dashboard: a small read-only web server that shows the state of a mesh. See docs/operations/monitoring.md.

It is an ordinary client of the mesh. It sends queries only while a page is open, and stopping it affects nothing else.
"""

from zmesh._base.extras import require


def check_installed() -> None:
    """Raise ConfigError unless the packages of the `watch` extra are installed."""
    require("the dashboard", "prometheus_client", "starlette", "uvicorn")
