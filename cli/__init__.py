"""What the user types in a shell. Installed as the package zmesh_cli."""


def run() -> None:
    """Run the command `zmesh`: in this process, or `zmesh map` in a stand-in of the node, which starts sooner.

    Nothing is garbage while modules are imported, and to look for it takes 3 ms. `zmesh map` looks again from its first
    job on.
    """
    import gc
    import importlib
    import os
    import sys

    gc.disable()
    # A stand-in has no terminal of its own. It would take what is typed for the shell, also in the background.
    needs_terminal = (os.isatty(0) and ":::" not in sys.argv) or any("/dev/tty" in word for word in sys.argv)
    if sys.argv[1:2] == ["map"] and not needs_terminal:
        from zmesh.runtime.host.handover import hand_over

        hand_over()
    importlib.import_module(".main", __name__).main()
