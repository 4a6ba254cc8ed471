"""Builds a report: one HTML file that contains the dashboard and a snapshot of its data."""

import contextlib
import time
from typing import TYPE_CHECKING, Any

from zmesh._dashboard import assets
from zmesh.exceptions import ConfigError, GetTimeoutError

if TYPE_CHECKING:
    from zmesh.watch.schema import Source

ROWS_MAX = 1_000
LINES_MAX = 100  # lines of output per task
DETAILS_MAX = 100  # tasks with a detail page, failed and waiting ones first


def render(source: "Source") -> str:
    """Return a self-contained HTML snapshot of the mesh. This may take several seconds.

    The report contains the names, errors and output of tasks. Share it only with people who may read them.
    """
    responses: dict[str, Any] = {
        "report": {"made_s": time.time()},
        "now": source.now(),
        "tasks": source.tasks(limit=ROWS_MAX),
        "actors": source.actors(limit=ROWS_MAX),
        "hosts": source.hosts(),
        "failures": source.failures(limit=ROWS_MAX),
        "objects": source.objects(limit=ROWS_MAX),
        "logs": source.logs(tail=ROWS_MAX),
        "jobs": source.jobs(),
    }
    now = responses["now"]
    wanted = [row["task_id"] for row in (*now["failures"], *now["waits"], *responses["tasks"]["rows"])]
    responses["details"] = details = {}
    for task_id in list(dict.fromkeys(wanted))[:DETAILS_MAX]:
        with contextlib.suppress(ConfigError, GetTimeoutError):  # its record has expired since it was listed
            details[task_id] = source.task(task_id) | {"logs": source.logs(task=task_id, tail=LINES_MAX)["rows"]}
    return assets.standalone_page(responses)
