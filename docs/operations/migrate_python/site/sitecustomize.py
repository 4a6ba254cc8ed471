"""Starts the migration of `memo=` results in each Python process of a program."""

import importlib.util
import json
import os

if importlib.util.find_spec("zmesh") is not None:
    import zmesh_memo

    zmesh_memo.install(*json.loads(os.environ["ZMESH_MIGRATION"]))
