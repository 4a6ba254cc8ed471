"""Everything that differs between operating systems. No other package reads /proc or names a call that only one has.

`linux.py` and `posix.py` define the same names, and this package exports those of one of them. `linux.py` documents
what each name is for, `posix.py` only how it differs. `queries.py` has what psutil answers on both.

One of the two is chosen on import. On Linux, the calls of a round trip are aliases of the functions in `os`, so they
cost no wrapper. tests/portable/test_seam.py checks that other packages use nothing specific to one system.
"""

import os
import sys
from typing import TYPE_CHECKING

from zmesh._system.queries import command_of as command_of
from zmesh._system.queries import interface_of as interface_of
from zmesh._system.queries import is_stopped as is_stopped

if sys.platform == "win32":
    from zmesh._system.windows import ImportBlocker

    sys.meta_path.insert(0, ImportBlocker())
elif sys.platform == "linux" and (TYPE_CHECKING or hasattr(os, "eventfd")):  # the emulation in tests/portable has none
    from zmesh._system.linux import *  # noqa: F403
else:
    from zmesh._system.posix import *  # noqa: F403
