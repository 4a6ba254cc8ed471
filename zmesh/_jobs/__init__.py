"""Jobs: commands that outlive their submitter and host. See docs/operations/jobs.md.

Each host with records runs a *job manager*, which carries out the decisions of its `JobTable`. A job takes these steps:

- The client submits its record to the first manager in the job's rendezvous order that responds, which replies once the
  three holders have it. Submission is idempotent, so the client can retry on the next host.
- The leader assigns the job to a host. That host waits until all live holders have acknowledged the assignment, and
  then its intention to start, so that a restarted manager cannot run the same attempt again.
- The host runs the command in a `JobRunner` actor, which reserves its resources. The record gets the exit code and the
  end of the output. The log stays on that host.

To stop or delete a job, a client sets a flag on any holder. Records are saved to files before anything starts. A saved
record may be outdated, so its host leads the job only after the other holders have confirmed it.

A record stays small, because it only names a *manifest* of the job's files (_runtime/files/jobs/). The client sends the
chunks that no host has to one holder, and each manager with an unfinished record keeps them. The command runs in a
mount namespace, which the host's workers and the export of its shared directories enter too.
"""
