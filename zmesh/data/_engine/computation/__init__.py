"""The algorithms on single tables: arithmetic, expressions, grouping, joins and sorting."""
