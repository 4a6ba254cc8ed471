"""The status line of a training run."""

import time
from math import inf
from numbers import Real

from zmesh._base.plural import plural
from zmesh._base.status_line import StatusLine
from zmesh._runs.metrics import flat
from zmesh.train._execution.worker_group import WorkerGroup
from zmesh.tune import progress
from zmesh.tune._execution.session import metrics_of

MAX_METRICS = 6


class Progress:
    """Shows the number of ranks and reports, and the latest metrics, on stderr as often as Tune would.

    Args:
        group: The state of the run.
        is_enabled: If false, nothing is shown.
    """

    def __init__(self, group: WorkerGroup, *, is_enabled: bool) -> None:
        self._group = group
        self._status = StatusLine()
        interval_s = progress.LIVE_S if self._status.is_live else progress.LOG_INTERVAL_S
        self._interval_s = interval_s if is_enabled else inf
        self._started_at = self._updated_at = time.monotonic()
        self._was_shown = False

    def update(self) -> None:
        """Update the line if an update is due, and otherwise restore it if it is hidden."""
        now = time.monotonic()
        if now - self._updated_at < self._interval_s:
            self._status.restore()
        else:
            self._updated_at, self._was_shown = now, True
            self._status.show(self._line())

    def hide(self) -> None:
        """Hide the line until the next `update`, because this thread may print."""
        self._status.hide()

    def finish(self) -> None:
        """Leave the final state on a line of its own, unless the run was too short to be shown."""
        if self._was_shown:
            self._status.finish(self._line())

    def _line(self) -> str:
        reports = self._group.trial.rows
        seconds = time.monotonic() - self._started_at
        line = f"{plural(self._group.size, 'rank')}, {plural(len(reports), 'report')}, {seconds:.0f} s"
        metrics = [
            f"{name} {value:.4g}" if isinstance(value, float) else f"{name} {value}"
            for name, value in flat(metrics_of(reports[-1]) if reports else {}).items()
            if isinstance(value, Real)
        ]
        return f"{line}; {', '.join(metrics[:MAX_METRICS])}" if metrics else line
