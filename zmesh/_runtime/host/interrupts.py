"""Keeps a signal from leaking one of zmesh's locks on Python 3.14.

There, a signal handler can run after `with lock:` has acquired the lock but before the block that releases it has
begun. If the handler raises, the lock stays acquired, and the next call into zmesh hangs.
"""

import _thread
import opcode
import signal
import threading
from types import FrameType

# The instruction that looks up `__enter__`, just before the call to it. Earlier versions do both in one step.
_LOAD_ENTER = bytes((opcode.opmap["LOAD_SPECIAL"], 0)) if "LOAD_SPECIAL" in opcode.opmap else None


def defer_if_entering(number: int, frame: FrameType | None) -> bool:
    """If a signal interrupted zmesh as it entered a `with` block, send the signal again and return True."""
    if _LOAD_ENTER is None or frame is None or not str(frame.f_globals.get("__name__")).startswith("zmesh."):
        return False
    if frame.f_code.co_code[frame.f_lasti - 2 : frame.f_lasti] != _LOAD_ENTER:
        return False
    _thread.start_new_thread(signal.pthread_kill, (threading.main_thread().ident or 0, number))
    return True
