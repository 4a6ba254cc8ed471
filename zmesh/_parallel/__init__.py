"""`zmesh.map`, `zmesh.Executor` and their progress bars."""
