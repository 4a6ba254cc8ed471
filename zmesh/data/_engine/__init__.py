"""The engine. Tasks and actors turn a plan into blocks, which are Arrow tables.

Its stages are `plan`, `optimizer` and `execution`, with `formats` for the files at both ends. `conversion` and
`computation` hold what tasks do with tables. All folders share `aliases`. The other modules beside them are named by
pickled plans and results. Processes of earlier releases must find them, so they cannot move.
See docs/internals/data.md.
"""
