"""Jobs: commands that outlive their submitter and host. See docs/operations/jobs.md and docs/internals/jobs.md."""
