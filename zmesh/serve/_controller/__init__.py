"""The control plane: decides how many replicas each host runs, and starts, monitors and stops them.

It builds on `_server` and `_routing`, which do not import it.
"""
