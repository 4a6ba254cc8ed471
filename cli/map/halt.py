"""--halt: decides when a run stops early and with which exit code, as GNU parallel does."""

import re

from zmesh.exceptions import ConfigError

FAILED_MAX = 101  # exit codes above 125 mean other things to shells
_FORM = r"(now|soon),(fail|success|done)=(\d+)(%?)"
_WORDS = {"fail": "failed", "success": "succeeded", "done": "finished"}
_SHORT = {"0": "never", "1": "soon,fail=1", "2": "now,fail=1"}
PERCENT_MIN_JOBS = 3  # jobs; a percentage of fewer is not meaningful


class HaltPolicy:
    """Counts job results and decides whether more jobs may start.

    Args:
        when: The value of --halt, such as never, now,fail=1, soon,success=3, now,fail=10% or soon,done=5.
    """

    def __init__(self, when: str) -> None:
        when = _SHORT.get(when, when)
        found = None if when == "never" else re.fullmatch(_FORM, when)
        if found is None and when != "never":
            raise ConfigError(f"--halt must be never, or now|soon,fail|success|done=N or N%; got {when}")
        self._how, self._what, many, self._percent = found.groups() if found else ("", "", "0", "")
        self._many = int(many)
        self.done = self.failed = 0
        self._code: int | None = None

    @property
    def soon(self) -> bool:
        """Whether no other job may start."""
        return self._code is not None

    @property
    def now(self) -> bool:
        """Whether running jobs must be killed too."""
        return self._code is not None and self._how == "now"

    def ended(self, code: int) -> str | None:
        """Record a job's exit code, and return the message to print about it, if any."""
        self.done += 1
        self.failed += code != 0
        counted = {"fail": self.failed, "success": self.done - self.failed, "done": self.done}.get(self._what, 0)
        if not self._what or not (self._what == "done" or (code != 0) == (self._what == "fail")):
            return None
        if self.soon:  # jobs that were still running do not change the exit code
            return f"this job {_WORDS[self._what]}"
        if self._percent:
            if self.done >= PERCENT_MIN_JOBS and counted * 100 >= self._many * self.done:
                self._code = counted * 100 // self.done
        elif counted >= self._many:
            self._code = self.failed if self._what == "done" or (self._what == "fail" and self._many > 1) else code
        return f"this job {_WORDS[self._what]}"

    @property
    def exit_code(self) -> int:
        """The number of failed jobs, or the exit code of the job that halted the run."""
        return min(FAILED_MAX, self.failed) if self._code is None else self._code
