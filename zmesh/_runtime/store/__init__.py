"""Shared memory segments, and the files of spilled ones.

docs/internals/objects.md gives an overview. These are the reasons for the design:

- Descriptors travel over a Unix socket, because ZeroMQ cannot carry them. A client's notices and requests share that
  socket, so a later `open` cannot overtake its report that a segment is unmapped.
- A segment is sealed against shrinking, and allocated before use, because a reader or writer would otherwise get
  SIGBUS.
- Dropping a segment costs only page faults, whereas reusing it too early would change an array that another process is
  reading. A segment is therefore dropped in any doubt, and pins never expire.
- The slots of an arena are accounted for, spilled and freed one by one. If the arena were the unit, one surviving array
  would keep all of it, and reading one spilled object would restore thousands.
- Freeing a slot punches a hole that readers would see as zeros, so it waits for the last lease. If the node is killed,
  an array that outlives it keeps its whole arena in memory.
- Free segments are released for new ones of other sizes. Otherwise a shuffle, which turns blocks into partitions and
  back, would use twice the size of its data.
"""
