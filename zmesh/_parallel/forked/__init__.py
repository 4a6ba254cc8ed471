"""Workers of a pool that are forked from the program, on a machine without a mesh.

The pool forks the program once. That *template* (template.py) forks each worker, also one that replaces another, so all
have the program's imports and variables without a pickle. It also keeps the old values against which the script's
variables are compared (variables.py), so that a call still sees them as they were when it was submitted.

A program that cannot be forked safely (safety.py), or that begins to use the rest of zmesh, gets actors instead.
See engines.py for a pool that has already run calls.
"""
