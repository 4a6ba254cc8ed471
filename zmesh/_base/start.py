"""What the process was like when it imported zmesh."""

import os

SHARE = os.environ.get("ZMESH_SHARE")
try:
    DIRECTORY = os.getcwd()
except OSError:
    DIRECTORY = ""
