"""Prints {module:name: digest} for classes and functions of the data engine. It runs with 0.5.0 or later.

    python memo_definitions.py [ENTRY...]      an entry is `module:name` as of 0.5.0; by default, all of them

Entries that no longer exist are left out.
"""

import contextlib
import importlib
import json
import pkgutil
import sys
import types

from zmesh import stored
from zmesh._memo.digests import digest
from zmesh.data import _engine


def all_entries():
    for module in pkgutil.walk_packages(_engine.__path__, f"{_engine.__name__}."):
        for name, value in vars(importlib.import_module(module.name)).items():
            is_definition = isinstance(value, type | types.FunctionType) and name != "__annotate__"
            if is_definition and (value.__module__, value.__qualname__) == (module.name, name):
                yield f"{module.name}:{name}"


if __name__ == "__main__":
    digests = {}
    for entry in sys.argv[1:] or all_entries():
        with contextlib.suppress(AttributeError, ModuleNotFoundError):
            definition = stored.loads(b"c%b\n." % entry.replace(":", "\n").encode())
            digests[entry] = digest([definition], repr)[:32]
    json.dump(digests, sys.stdout)
