"""Prints the errors that no `get` has read: the first of each function and class in full, then how many followed."""

from collections import Counter
from collections.abc import Callable

from zmesh._base.escaping import escape_unprintable
from zmesh._base.urls import redact
from zmesh._core.effects import UnhandledError
from zmesh._runtime.values.task_errors import told_error
from zmesh._wire.messages import FAILED


class UnhandledErrorReport:
    """The report of one session. Any thread.

    Args:
        say: prints or logs a text.
    """

    def __init__(self, say: Callable[[str], None]) -> None:
        self._say = say
        self._more: Counter[tuple[str, str]] = Counter()  # {(function, class of the error): number after the first}

    def note(self, effect: UnhandledError) -> None:
        """Report a failed task whose last ref was deleted without a `get`."""
        if effect.status == FAILED:
            kind, told, _ = told_error(effect.value)
        else:
            kind, text, _ = effect.value
            told = f"{kind}: {text}"
        key = (escape_unprintable(effect.function), kind)
        if key in self._more:
            self._more[key] += 1
            return
        self._more[key] = 0
        self._say(
            f"zmesh: {escape_unprintable(effect.function)} failed, and its result was never read. "
            f"zmesh.get(ref) would have raised this:\n{redact(told.rstrip())}"
        )

    def close(self) -> None:
        """Report how many further errors there were."""
        for (function, kind), count in self._more.items():
            if count:
                self._say(
                    f"zmesh: {count} more calls of {function} failed with {kind}, and their results were never read"
                )
        self._more.clear()
