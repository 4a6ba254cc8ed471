"""Serialization of values, functions and errors.

The core treats the result as opaque bytes. This package takes corrections, but no further features.

Workers do not import the script, because it may lack `if __name__ == "__main__"`, and a notebook is not a file.
Whatever a function refers to is sent with it by value. Four mechanisms implement the rule in
docs/guides/script-variables.md. In each, the sender records the variables that it captures, and can later tell whether
any has changed:

- Each remote function or trial has private globals and class attributes (definitions.py).
- A pool's worker has one set of globals, because its initializer and calls must see each other's assignments
  (pool_globals.py).
- A class of the script is pickled once, as a *capsule* that values carry. Each of its variables has a version, by which
  copies are merged (versions.py, merging.py). A class that is loaded from a file has no versions.
- A call whose refs hold an older class gets the current one as one more copy (updates.py).

Changes are detected by pickling again, which covers all that a worker could observe without rules for each type. If a
slow comparison is postponed, it is made before any result is read, and all calls since the last one raise if the value
has changed.

Reducers belong to zmesh's picklers instead of `copyreg`, so the program's own pickles are unaffected. Libraries
register theirs in _base/pickling.py, and call its `cloud_dumps` instead of `cloudpickle.dumps`.
"""
