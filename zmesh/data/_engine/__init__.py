"""The engine. Tasks and actors turn a plan into blocks, which are Arrow tables.

Its stages are `plan`, `optimizer` and `execution`, with `formats` for the files at both ends. `conversion` and
`computation` hold what tasks do with tables. The modules beside the folders are named by pickled plans and results.
Processes of earlier releases must find them, so they cannot move. See docs/internals/data.md.
"""
