"""A persistent cache of task results, behind the `memo=` option. docs/caching.md shows how to use it."""
