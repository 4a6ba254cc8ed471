"""What hosts get of a program's files as archives: its modules, snapshots and packages. See docs/internals/files.md."""
