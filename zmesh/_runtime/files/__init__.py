"""What hosts get of a program's files as archives: its modules, snapshots and packages. See docs/internals/share.md.

These are the reasons for the design:

- Every import searches the program's directories first, and must not wait for its machine. The archive of modules
  therefore comes with an index of those that it lacks, and a path hook answers from both. Only an import that is about
  to fail looks for a new module in the shared directories, in a thread with a timeout. The sources are put into
  `linecache`. On `sys.path`, a directory that is not shared is replaced by its place in the archive, because
  `importlib.metadata` lists each entry.
- A worker asks for its snapshot with a FilesRequest, so a program whose hosts can all mount never takes one. A detached
  actor has one in its options instead. A worker also takes a snapshot without files if the working directory is neither
  shared nor fenced, so that relative paths cannot reach the host's own.
- A snapshot is checked after use. The guard reports the paths that a task has used. The task fails if one is a
  placeholder, or if its size, time or listing differs on the driver's disk, which costs a round trip. A placeholder for
  a file is a link to itself, which not even root can read. Requests that a Serve replica accepts over HTTP are not
  tasks, so they get only the errors of their system calls.
- The driver waits at exit only for hosts that have worked for it, so each worker on another host reports when it joins
  the job.
"""
