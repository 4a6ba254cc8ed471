"""Records task runs, profiles and debugs workers, and sends monitoring queries. See docs/internals/monitoring.md."""
