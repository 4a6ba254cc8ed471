"""--halt: decides when a run stops early and with which exit code, as GNU parallel does."""

import enum
import math
import re

from zmesh.exceptions import ConfigError

# The exit code is the number of failed jobs, up to this limit, as in GNU parallel. Shells reserve the codes above 125.
FAILED_MAX = 101
# A percentage in --halt applies only after this many jobs have finished, because a smaller sample is not meaningful.
PERCENT_MIN_JOBS = 3
_SYNTAX = r"(now|soon),(fail|success|done)=(\d+)(%?)"
_ALIASES = {"0": "never", "1": "soon,fail=1", "2": "now,fail=1"}


class _Trigger(enum.Enum):
    """Which job results count towards the --halt threshold. Each value is the verb used in messages."""

    FAIL = "failed"
    SUCCESS = "succeeded"
    DONE = "finished"


class HaltPolicy:
    """Counts job results and decides whether more jobs may start.

    Args:
        when: The value of --halt, such as never, now,fail=1, soon,success=3, now,fail=10% or soon,done=5.
    """

    def __init__(self, when: str) -> None:
        when = _ALIASES.get(when, when)
        self._trigger: _Trigger | None = None  # None for "never"
        self._threshold = 0
        self._is_percentage = self._kills_jobs = False
        if when != "never":
            match = re.fullmatch(_SYNTAX, when)
            if match is None:
                raise ConfigError(f"--halt must be never, or now|soon,fail|success|done=N or N%; got {when}")
            urgency, trigger, threshold, percent = match.groups()
            self._trigger, self._threshold = _Trigger[trigger.upper()], int(threshold)
            self._is_percentage, self._kills_jobs = bool(percent), urgency == "now"
        self.done = self.failed = 0
        self._code: int | None = None  # the exit code of the run, once it is halted

    @property
    def soon(self) -> bool:
        """Whether the --halt threshold has been reached, so that no more jobs may start."""
        return self._code is not None

    @property
    def now(self) -> bool:
        """Whether the threshold of `--halt now` has been reached, so that running jobs must be killed."""
        return self._code is not None and self._kills_jobs

    def record_exit(self, code: int) -> str | None:
        """Record a job's exit code, and return the message to print about it, if any."""
        self.done += 1
        self.failed += code != 0
        trigger = self._trigger
        if trigger is None:
            return None
        if trigger is _Trigger.DONE:
            count = self.done
        elif trigger is _Trigger.FAIL and code != 0:
            count = self.failed
        elif trigger is _Trigger.SUCCESS and code == 0:
            count = self.done - self.failed
        else:
            return None
        message = f"this job {trigger.value}"
        if self.soon:  # the run is already halted, so its exit code is final
            return message
        if self._is_percentage:
            if self.done >= PERCENT_MIN_JOBS and count * 100 >= self._threshold * self.done:
                # Round up, so that a run with a failed job never exits with 0.
                self._code = 0 if trigger is _Trigger.SUCCESS else math.ceil(self.failed * 100 / self.done)
        elif count >= self._threshold:
            counts_failures = trigger is not _Trigger.SUCCESS and self._threshold > 1
            self._code = min(FAILED_MAX, self.failed) if counts_failures else code
        return message

    @property
    def exit_code(self) -> int:
        """The exit code of the run. This is the number of failed jobs, unless --halt stopped the run and set a code."""
        return min(FAILED_MAX, self.failed) if self._code is None else self._code
