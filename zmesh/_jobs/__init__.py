"""Jobs: commands that outlive their submitter and their host. See docs/jobs.md and docs/internals/jobs.md."""
