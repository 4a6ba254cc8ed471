"""Searches lines for a user's regular expression, with a time limit.

A match can take exponential time, during which `re` holds the GIL. The search therefore runs in a child process.
"""

import json
import re
import signal
import subprocess
import sys

from zmesh.exceptions import ConfigError

CPU_LIMIT_S = 2.0  # CPU time limit for one search
# A pattern without these characters has no repetition or groups, so it is fast enough to run in this process.
_OPERATORS = frozenset("*+?{(")
_CHILD = """
import json, re, signal, sys
pattern, lines, limit = json.load(sys.stdin)
signal.setitimer(signal.ITIMER_VIRTUAL, limit)
print(json.dumps([*map(bool, map(re.compile(pattern).search, lines))]))
"""


def matches(pattern: re.Pattern[str], lines: list[str]) -> list[bool]:
    """Return for each line whether it contains a match.

    Raises:
        ConfigError: The search took too long, or failed.
    """
    if not lines or _OPERATORS.isdisjoint(pattern.pattern):
        return [bool(pattern.search(line)) for line in lines]
    request = json.dumps([pattern.pattern, lines, CPU_LIMIT_S])
    child = subprocess.run(
        [sys.executable, "-I", "-S", "-c", _CHILD], input=request, capture_output=True, text=True, check=False
    )
    if child.returncode == -signal.SIGVTALRM:
        raise ConfigError(
            f"the regular expression {pattern.pattern!r} took more than {CPU_LIMIT_S:g} s; simplify it, for example "
            "by removing nested repetition"
        )
    if child.returncode:
        raise ConfigError(f"the search for {pattern.pattern!r} exited with code {child.returncode}: {child.stderr}")
    return list(json.loads(child.stdout))
