"""Reports on a run: job output, the job log and progress."""
