"""Monitoring: queries about running, waiting and failed work. `zmesh.watch.schema` defines the result types."""

import json
from typing import Any

from zmesh._base.tracebacks import shortened


@shortened
def timeline(filename: str | None = None) -> list[dict[str, Any]] | None:
    """Return the task runs of the last hour as Chrome trace events, or write them to a file.

    Open the file at https://ui.perfetto.dev, which shows one row per worker. Each worker keeps its last 4,096 runs.

    Args:
        filename: The file to write. If it is given, the function returns None. The file contains a JSON object that
            lists the events under the key "traceEvents". With `init(ray_semantics=True)`, the file contains just the
            list of events.

    Example:
        >>> zmesh.timeline("trace.json")
    """
    from zmesh._api.internal import has_ray_semantics
    from zmesh.watch.watch import Watch

    trace = Watch().timeline(last_s=3600.0)
    events: list[dict[str, Any]] = trace["traceEvents"]
    if filename is None:
        return events
    with open(filename, "w") as file:
        json.dump(events if has_ray_semantics() else trace, file)
    return None
