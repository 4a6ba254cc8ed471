"""Takes each task from `.remote()` to exactly one outcome. Covers work stealing, retries, streams and lineage.

docs/internals/scheduling.md gives an overview. These rules span several modules:

- A function that has never run is sent alone. So is a retry, or a task with `max_retries=0` or a timeout: its worker's
  death then affects no other task, and its timeout can start when it is sent.
- Failing hosts are filtered at the front of the one queue. A separate queue for retries would wait until the main one
  is empty, because remote nodes do not preempt workers within a program.
- A Demand names the hosts at which tasks wait without workers. Those workers are requested in addition to the usual
  number, so that others can steal the tasks if such a host refuses or is suspended.
- A placement can be undone. If a worker is idle, the owner recalls a task that waits in another worker for a transfer
  or behind a long task. The transfer continues, and its copy is cached.
- Refs inside arguments count as inputs of a task. It may not read them, so they never attract later tasks to its host.
- An actor is placed near its inputs only while that host has a CPU for each of the program's actors. Otherwise actors
  that reserve nothing would all gather on one host.

To cancel a task that has left its queue, the owner sends Cancel to the worker, where a signal raises KeyboardInterrupt
if that attempt is in user code. With `force`, the owner also sends Kill to the node, which kills the worker only if its
black box names the attempt. Kill is repeated until the task has ended, because the worker may not have started it yet.
A process that has only borrowed the ref sends CancelObject, which reaches the owner through its node.

Placement estimates when a task would start on each host. An object is assumed to be at its producer, and on the hosts
where a reader has recently finished. The owner knows only its own transfers. Bandwidth is what each node measures as it
receives objects, and that of gigabit Ethernet until then. Run time is the function's lowest recent mean, but at least
the time for which the task's home has started nothing.
"""
