"""The directories that a job takes with it, there and back.

`selection.py` describes them in a manifest, and hosts keep their contents in `chunks.py`. The job's host builds a copy
(`copies.py`), which `launcher.py` mounts at the original paths. `placing.py` puts the changes where they belong.
"""
