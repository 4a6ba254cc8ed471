"""The side of another host: a FUSE file system. Only `cache.py` and `device.py` do I/O.

These are the reasons for the design:

- There is no FUSE binding. pyfuse3 must be compiled against libfuse, which needs an administrator. mfusepy needs
  libfuse too, and exposes neither invalidation nor interrupts, which locks and killable tasks require. The kernel's
  protocol is stable, and mount/fuse.py has its few structures.
- The cache is checked, not notified, so macOS and network file systems need no other mechanism (mount/listings.py). The
  kernel keeps only the directories on the way, for a second. A message that has only further calls of the same
  submissions (`Work.submitted`) does not move a worker's horizon.
- A host publishes its changes after any `fsync`, and after an actor's `close` or change of a name, so that ranks see
  what others wrote before a barrier. Workers that use the disk directly do not publish, so if there can be any, the
  actors of other hosts ask for each name.
- What is fetched in advance is limited to a multiple of what has been used.
- Writes are confirmed late. So is opening a file for writing, if the cache shows that it is allowed, and a task's
  renaming of a file that it has created. `fsync` waits for them, and so does `close` in an actor, under a lock, on a
  disk that is nearly full, or after 1 MiB. So does a submission, and the end of each task, when the worker reads the
  mount's status file. That also reports errors that the task has ignored, and waits for locks, which the kernel
  releases in the background. If another task is queued, the worker gets a *ticket* instead, starts that task in a new
  sequence, and holds back only the result.
- While a file is open for reading and writing, the mount keeps an encrypted *twin* of what it has given the kernel, so
  that the export can apply only the bytes that differ. A worker's pages of such files are written back before its other
  changes; before a `write` to the same file, all but the pages that it touches. They are dropped when a task starts,
  and the first fault asks for the current version.
- FUSE does not report `mmap`, so when a locked file is read, the mount looks for a writable mapping in /proc, and
  claims the file if it finds one (mount/locks.py). A truncation under a partial lock begins the turn early. A page
  fault that cannot get its turn ends in SIGBUS.
"""
