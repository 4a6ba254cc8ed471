"""The implementation behind `zmesh.get`, `put`, `wait` and `.remote()`.

A session connects one process to a mesh. It serializes values, drives sockets and blocks threads, and leaves the
decisions to `zmesh._core`. A forked child cannot use its parent's sockets or threads, so it abandons the inherited
session, and connects with the parent's settings at its first call.
"""
