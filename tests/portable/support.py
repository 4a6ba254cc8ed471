"""Helpers for the tests of the operating-system layer."""

import select

from zmesh import _system

_SYSTEM_NAME, _ = _system.name_and_version()
IS_GVISOR = _SYSTEM_NAME == "gVisor"


def is_readable(fd, seconds=0.0):
    readable, _, _ = select.select([fd], [], [], seconds)
    return bool(readable)
