"""Finds the files of ssh's configuration that it would refuse in a user namespace, where root's appear to be nobody's.

Source: `Include` in ssh_config(5), and the check of ownership in readconf.c of OpenSSH.
"""

import contextlib
import glob
import os
import re
import shlex

FILES_MAX = 100
_INCLUDE = re.compile(rb"^\s*include[\s=]+(.+)$", re.IGNORECASE | re.MULTILINE)


def files_of_root() -> dict[str, bytes]:
    """Return the contents of those files, by real path."""
    own = os.path.expanduser("~/.ssh")
    pending = [("/etc/ssh/ssh_config", "/etc/ssh"), (f"{own}/config", own)]  # with the base of relative paths
    seen, found = set[str](), {}
    while pending and len(seen) < FILES_MAX:
        path, base = pending.pop()
        if (real := os.path.realpath(path)) in seen or not os.path.isfile(real):
            continue
        seen.add(real)
        with contextlib.suppress(OSError, ValueError), open(real, "rb") as file:
            text, status = file.read(), os.fstat(file.fileno())
            if status.st_uid == 0 and not status.st_mode & 0o022:
                found[real] = text
            for line in _INCLUDE.findall(text):
                for pattern in shlex.split(os.fsdecode(line), comments=True):
                    pending += [(match, base) for match in glob.glob(os.path.join(base, os.path.expanduser(pattern)))]
    return found
