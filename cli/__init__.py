"""What the user types in a shell. Installed as the package zmesh_cli."""

import gc
import importlib
import os
import sys


def run() -> None:
    """Run the command `zmesh`: in this process, or `zmesh map` in a stand-in of the node, which starts sooner.

    Nothing is garbage while modules are imported, and to look for it takes 3 ms. `zmesh map` looks again from its first
    job on.
    """
    gc.disable()
    if _suits_a_stand_in(sys.argv[1:]):
        from zmesh.runtime.host.handover import hand_over

        hand_over()
    importlib.import_module(".main", __name__).main()


def _suits_a_stand_in(words: list[str]) -> bool:
    """Return whether a command line is one of `zmesh map` that needs no terminal, and imports no module of the user.

    A stand-in would take what is typed for the shell, also in the background. It does not end as an interpreter does,
    which waits for threads and calls `atexit`.
    """
    needs_terminal = (os.isatty(0) and ":::" not in words) or any("/dev/tty" in word for word in words)
    has_python = any(word.partition("=")[0] in ("--py", "--call") for word in words)
    return words[:1] == ["map"] and not needs_terminal and not has_python
