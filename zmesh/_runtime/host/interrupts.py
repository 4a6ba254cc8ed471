"""Defers a signal whose handler cannot safely raise: in a finalizer, or while zmesh takes a lock on Python 3.14.

In that version, a signal handler can run after `with lock:` has acquired the lock, but before the body of the statement
has begun. If the handler raises, the lock stays acquired, and the next call into zmesh hangs.
"""

import _thread
import signal
import sys
import threading
from time import sleep
from types import FrameType

# How long to wait before sending a deferred signal again. Without a delay, free-threaded Python would receive the
# signal again before its handler has returned.
RESEND_DELAY_S = 0.001

# The bytecode instruction that looks up `__enter__` just before it is called. Before Python 3.14, a single instruction
# does both the lookup and the call.
_LOAD_ENTER: bytes | None = None
if sys.version_info >= (3, 14):
    import opcode

    _LOAD_ENTER = bytes((opcode.opmap["LOAD_SPECIAL"], 0)) if "LOAD_SPECIAL" in opcode.opmap else None


def defer_signal(number: int, frame: FrameType | None) -> bool:
    """Resend a signal that arrived during a zmesh finalizer, where Python would ignore the handler's exception.

    Args:
        frame: the frame of the main thread that the signal has interrupted.

    Returns:
        Whether the signal was deferred, in which case the caller must not handle it now.
    """
    while frame is not None:
        module = str(frame.f_globals.get("__name__", ""))
        if module == "weakref" or (frame.f_code.co_name == "__del__" and module.startswith("zmesh.")):
            main = threading.main_thread().ident or 0
            # Send the signal again from another thread. Unlike a simulated signal, a real one also wakes the main
            # thread if it has gone to sleep by then.
            _thread.start_new_thread(signal.pthread_kill, (main, number))
            return True
        frame = frame.f_back
    return False


def defer_if_entering(number: int, frame: FrameType | None) -> bool:
    """If a signal arrived while zmesh was entering a `with` block, send the signal again and return True."""
    if _LOAD_ENTER is None or not _is_entering(frame):
        return False
    _thread.start_new_thread(_send_again, (threading.main_thread().ident or 0, number))
    return True


def _is_entering(frame: FrameType | None) -> bool:
    """Return whether any zmesh frame on the stack is entering a `with` block.

    Outer frames are checked too, because a signal can interrupt the handler of an earlier signal.
    """
    callee = ""
    while frame is not None:
        is_ours = str(frame.f_globals.get("__name__")).startswith("zmesh.")
        if is_ours and callee != "__enter__" and frame.f_code.co_code[frame.f_lasti - 2 : frame.f_lasti] == _LOAD_ENTER:
            return True
        callee, frame = frame.f_code.co_name, frame.f_back
    return False


def _send_again(thread: int, number: int) -> None:
    sleep(RESEND_DELAY_S)
    signal.pthread_kill(thread, number)
