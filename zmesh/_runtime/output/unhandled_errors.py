"""Prints task errors that were never retrieved with `get`.

Only the first error for each function and exception class is printed. The rest are reported as a count.
"""

from collections import Counter
from collections.abc import Callable

from zmesh._base.escaping import escape_unprintable
from zmesh._base.tracebacks import has_refusal
from zmesh._base.urls import redact
from zmesh._core.effects import UnhandledError
from zmesh._runtime.values.task_errors import describe_error
from zmesh._wire.messages import FAILED


class UnhandledErrorReport:
    """Reports the unhandled task errors of one session. Any thread may call it.

    Args:
        log: Prints or logs a message.

    Attributes:
        refused: The name of a function with an unread error to which zmesh has refused a file, or "".
    """

    def __init__(self, log: Callable[[str], None]) -> None:
        self._log = log
        self.refused = ""
        # How often each (function, exception class) has recurred after its first report.
        self._repeats: Counter[tuple[str, str]] = Counter()

    def note(self, effect: UnhandledError) -> None:
        """Report a failed task whose last ref was deleted without a `get`."""
        if effect.status == FAILED:
            kind, details, _ = describe_error(effect.value)
            if has_refusal(effect.value):
                self.refused = escape_unprintable(effect.function)
        else:
            kind, text, _ = effect.value
            details = f"{kind}: {text}"
        key = (escape_unprintable(effect.function), kind)
        if key in self._repeats:
            self._repeats[key] += 1
            return
        self._repeats[key] = 0
        self._log(
            f"zmesh: {escape_unprintable(effect.function)} failed, and its result was never read. "
            f"zmesh.get(ref) would have raised this:\n{redact(details.rstrip())}"
        )

    def close(self) -> None:
        """Log how many repeats of each reported error were suppressed."""
        for (function, kind), count in self._repeats.items():
            if count:
                self._log(
                    f"zmesh: {count} more calls of {function} failed with {kind}, and their results were never read"
                )
        self._repeats.clear()
