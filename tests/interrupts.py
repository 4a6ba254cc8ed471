"""Simulates Ctrl-C at a chosen point of a call."""

import itertools
import sys


def is_interrupted(position, function, *args):
    """Raise KeyboardInterrupt after one of a function's calls of builtins. Return False if it makes fewer calls."""
    returns = itertools.count()

    def interrupt(frame, event, argument):
        if event == "c_return" and frame.f_code.co_filename != __file__ and next(returns) == position:
            raise KeyboardInterrupt

    sys.setprofile(interrupt)
    try:
        function(*args)
    except KeyboardInterrupt:
        return True
    finally:
        sys.setprofile(None)
    return False
