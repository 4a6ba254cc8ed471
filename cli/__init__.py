"""The `zmesh` command. Installed as the package zmesh_cli."""

import gc
import importlib
import sys


def run() -> None:
    """Run the `zmesh` command."""
    if sys.platform == "win32":
        from zmesh._system.windows import MESSAGE

        sys.exit(f"zmesh: {MESSAGE}")
    gc.disable()  # imports create many objects, and no garbage
    main = importlib.import_module(".main", __name__).main
    gc.freeze()
    gc.enable()
    main()
