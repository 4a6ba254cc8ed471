"""Replicated records of work that outlives any one host: jobs, detached actors and detached placement groups.

There is no consensus protocol, because a quorum would stop all work in a mesh of two hosts that loses one. Records have
a total order instead, and a merge keeps the higher one. While hosts can reach each other, no attempt runs twice. During
a partition, each side may run one. Reads are eventually consistent: a client gets the record of the first holder that
responds.

Three hosts keep each record in memory, and those of jobs also in files. The leader is the first live holder by
rendezvous hash, and waits for replication before it starts an attempt. After a partition, the run with the lower
`ReplicatedRecord.rank` is killed.

Three other components replicate their own state, because each needs another trade-off between consistency and
availability:

- Serve avoids downtime. Every host's controller has the specification, of which the highest version wins, and one
  report per host, whose flags only become true. The leader is the first reachable host in a common order, and waits for
  replication only before it reduces a host's share. During a partition, each side runs all replicas.
- Tune avoids slowing down trials. The driver is the only writer of `study.db`, and never waits for its two backup
  actors. The newest copy wins on resume.
- An autoscaling pool avoids ordering a host twice, or forgetting one. Three nodes keep the ordered hosts, the first
  live one leads, and the highest version wins. The leader waits for replication before it starts or stops a host, and
  does nothing on a side with fewer than half of the members.
"""
