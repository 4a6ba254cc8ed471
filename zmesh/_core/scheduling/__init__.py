"""Assigns workers to clients: resource accounting, fairness, and work stealing between nodes.

docs/internals/scheduling.md gives an overview. These are the reasons for the design:

- A demand is a total, and the latest one wins. Both sides would have to count deltas exactly, despite failures and
  crossing messages.
- A worker serves one job and one runtime environment for life, so the modules and paths of two programs never mix, and
  nothing has to be undone. The environment is a constraint in the shape. A separate job for each environment would
  split fair shares, logs and shutdown.
- A worker keeps its GPUs for life, because CUDA reads the device list once and holds memory until exit. A worker that
  releases its GPUs is therefore stopped, unless its program needs it for the same GPUs at once, or it owns objects that
  are in use. They stay allocated until it has exited.
- Affinity and labels are pseudo-resources in a shape, so matching and infeasibility need no special rules for them.
- A node forwards the frames of its workers without interpreting them. A node that stole batches and distributed them
  would save a hop, but would have to understand results, retries, streams and references.

The node never forces a worker to detach. Worker and owner first agree that nothing is in flight, and the epoch of the
attachment distinguishes messages that have crossed. N is the node, D the owner, and W1 and W2 are workers:

    N > W1  Detach(D, epoch)
    W1 > D  GiveBack(tasks not started)        this is not an attempt
    W1 > D  Unsteal(epoch)
    D > W1  Unstolen(epoch)                    follows any Work that was already sent
    W1 > D  GiveBack(...), Done(...)           for such Work, and for a running task
    W1 > N  WorkerFree(epoch)                  only now can N reassign the resources

The handshake is skipped if D is dead, or has itself returned the idle worker in a Demand. A task that waits for its
children lends out its resources like this:

    W1 > D  Done(results so far)               the wait begins
            ... BLOCK_AFTER_S ...
    W1 > D  GiveBack(tasks not started)
    W1 > N  Blocked                            N lends its resources, except GPUs
    W1 > N  Demand(shape, workers, depth=1)    W1 is a client for its children
    N > W2  Attach(W1, ...)
    W2 > W1 Steal          W1 > W2  Work          W2 > W1  Done
    W1 > N  Unblocked                          W1 resumes at once
"""
