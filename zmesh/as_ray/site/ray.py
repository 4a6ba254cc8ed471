"""Not Ray: zmesh in its place. This directory is on the import path only under `zmesh as-ray`."""

import zmesh

if zmesh.__file__ is None:  # a directory named zmesh, such as a runtime directory, hides an editable installation
    import importlib
    import sys

    sys.path.append(__file__.removesuffix("/zmesh/as_ray/site/ray.py"))
    importlib.reload(zmesh)
    del sys.path[-1], importlib, sys
del zmesh

from zmesh.as_ray._importer import install  # noqa: E402

install()
