"""The `zmesh` command. Installed as the package zmesh_cli."""

import importlib
import sys


def run() -> None:
    """Run the `zmesh` command."""
    if sys.platform == "win32":
        from zmesh._system.windows import MESSAGE

        sys.exit(f"zmesh: {MESSAGE}")
    importlib.import_module(".main", __name__).main()
