"""A persistent cache of task results, behind the `memo=` option. docs/guides/caching.md shows how to use it."""
