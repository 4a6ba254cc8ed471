"""Starts `zmesh launch` in a Python process. This directory is on PYTHONPATH only under that command.

Any Python that the command starts runs this file, also one of another environment.
"""

import atexit
import os
import sys


def _report_absence() -> None:
    if {"concurrent.futures.process", "multiprocessing.pool"} & set(sys.modules):
        sys.stderr.write("zmesh: all pools stayed local, because " + sys.executable + " cannot import zmesh\n")


sys.path[:] = [path for path in sys.path if path != os.path.dirname(__file__)]
_this = sys.modules.pop(__name__)
try:
    __import__(__name__)  # the one that this file hides
except ImportError as error:
    if error.name != __name__:
        raise
finally:
    sys.modules.setdefault(__name__, _this)
    try:
        from zmesh._launch.patches import watch
    except (ImportError, SyntaxError):
        atexit.register(_report_absence)
    else:
        watch()
