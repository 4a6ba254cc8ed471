"""Executes an optimized plan: divides it into tasks, decides which of them starts next, and runs it in a worker.

These are the reasons for the design:

- A block is the result of an ordinary task, so lineage reconstruction can recompute it. A streaming task could pause
  for a slow consumer, but would occupy its worker meanwhile.
- The output of an actor, or of a task that ends at a cutoff, cannot be reproduced, so it is replicated on two hosts.
  Tracking lineage in the dataset would not help after a sort, where every block depends on the whole source. A task
  that runs again has no cutoff, because it must return the whole block that was lost.
- Stages nearer to the end have priority, so that blocks leave memory early. A stage runs ahead by no more blocks than
  it or the next stage has task slots, since more would only fill the memory budget.
- Pieces are small, which lowers peak memory without costing time. Those that become files or are partitioned stay
  large. A function that receives a whole piece as one batch must see the same pieces whether the dataset is counted or
  written.
- Actors reserve no CPUs if that would starve the tasks that feed them.
- Only the modules that a plan needs are preloaded, because all together would dominate the memory of a small dataset.
  pandas is among them whenever pyarrow would import it. Hiding it from pyarrow would make that misread its values.
- Allocators release their retained memory when a worker first runs a function, since new work needs other sizes.
  Releasing it after every task would make each task fault all its pages in again.

Source: pipelined execution as in Luan et al., The Streaming Batch Model, 2025.
"""
