"""The algorithms on single tables: arithmetic, expressions, grouping, joins and sorting.

polars sorts and joins faster than Arrow, but Arrow tables are read from shared memory without a copy. Tasks therefore
compute with polars and exchange Arrow tables. polars never sees a name or type that it would change, and gets only the
expressions on which it agrees with Arrow.
"""
