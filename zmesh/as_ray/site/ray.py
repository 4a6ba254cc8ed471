"""Not Ray: zmesh in its place. This directory is on the import path only under `zmesh as-ray`."""

from zmesh.as_ray._importer import install

install()
