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
"""
