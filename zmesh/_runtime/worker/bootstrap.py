"""The script that starts a worker in the interpreter given by `py_executable`.

That interpreter may not have zmesh installed, so this script needs only the standard library. zmesh is imported from
the node's installation. Any zmesh dependency that the interpreter lacks is also imported from that installation.
"""

import os
import sys

if __name__ == "__main__" and sys.path[0] == os.path.dirname(os.path.realpath(__file__)):
    del sys.path[0]  # the modules in this script's directory would shadow the user's modules

import importlib
import json
from importlib.machinery import ModuleSpec, PathFinder

DEPENDENCIES = ("click", "cloudpickle", "lz4", "msgpack", "numpy", "psutil", "zmq")


class Finder:
    """An import hook that finds the named top-level packages in directories outside `sys.path`."""

    def __init__(self, names: "tuple[str, ...]", directories: "list[str]") -> None:
        self._names, self._directories = names, directories

    def find_spec(self, name: str, path: object = None, target: object = None) -> "ModuleSpec | None":
        """Return the module spec if `name` is one of this finder's packages, and otherwise None."""
        return PathFinder.find_spec(name, self._directories) if name in self._names else None


def main() -> None:
    """Check that this interpreter can run a worker. If `sys.argv[2]` contains worker settings, start the worker."""
    zmesh_version, version, home, node_path, descriptors = json.loads(sys.argv[1])
    if list(sys.version_info[:2]) != version:
        major, minor = version
        sys.exit(f"it is Python {sys.version.split()[0]}, but the node runs {major}.{minor}")
    try:
        for descriptor in descriptors:
            os.fstat(descriptor)
    except OSError:
        sys.exit("the command must pass its open file descriptors on to Python")
    sys.meta_path[:] = [Finder(("zmesh",), [home]), *sys.meta_path, Finder(DEPENDENCIES, node_path)]
    interpreter = importlib.import_module("zmesh._runtime.worker.interpreter")
    interpreter.check_version(zmesh_version)
    if sys.argv[2:]:
        interpreter.main(is_launched=True)
    print(interpreter.READY)


if __name__ == "__main__":
    main()
