"""Shared directories: other hosts see directories of the program's machine, live. See docs/internals/share.md.

These are the reasons for the design of the agents:

- The export and the mount talk through lanes, because a remote client's node has no bulk connections, and each frame
  through the nodes costs two further processes and CURVE.
- No task sees a mount fail, because `os.path.exists` would take the error for a missing file. The node holds the FUSE
  connection too. If either agent dies, the node kills the job's workers before it lets go, and their tasks are retried
  in a new mount.
- Each node keeps a spare agent, because starting Python takes longer than all else that a mount needs. A remote
  client's node starts its export while it joins the mesh.
- Exit waits for writers. Before a node kills a worker that is late to exit, the mount gives it more time for as long as
  it writes, and reports unfinished files in WritesLost. The driver asks the export whether the hosts that have not
  confirmed EndJob are still writing, which also works during an outage.

The namespace (namespace.py, covers.py and fenced_nodes.py):

- Workers must enter it before they have threads, so they are forked for their job. The agent stays outside.
- A missing mount point is made by rebuilding its parent on a read-only tmpfs. If the account may write to that parent,
  an empty placeholder directory is created in it and rebuilt instead.
- ssh refuses configuration files that seem to be nobody's, so those are covered with copies. CUDA's kernel module is
  loaded beforehand. The program's interpreter is a script that starts the host's, in a tmpfs at the path of the
  program's environment.
- In a fenced directory, a lookup asks the export. A directory is shown and a missing name is missing, so that the
  upward searches of tools succeed. Any other use is refused, with an error that the worker collects at the end of the
  task.
- The host's own directories are mounted back: its Python, cache and sockets, the directories that the node's variables
  name, hidden ones in its home, those that the program's machine lacks, network file systems with the same source on
  both, and those of `ZMESH_PER_HOST`. Its other files appear as links into a second mount of its root.
- /tmp stays the host's, because an overlay would hide tasks' files from the host, and cannot be stacked on a
  container's. Instead, the driver examines the directory's ctime whenever it sends calls, and lists the user's newest
  entries in a TemporaryFiles message ahead of them. The mount covers a placeholder for each before the worker goes on.
  The message also lists new names at the top of the fenced directories.

The guard (guard.py and supervisor.py):

- A worker installs the seccomp filter when it first needs it, and keeps it for life. Each system call with a path then
  costs a round trip between two processes.
- The fork server starts one supervisor for each guarded worker. It also opens the memory of processes for it, which
  Yama allows only to an ancestor. The supervisor ends with the last process that has the filter. If it dies, all
  further tasks of the worker fail.
- The supervisor never asks the program's machine, which may be gone. It goes by the names that each fenced directory
  had when the program began, and by TemporaryFiles. Below such a name it refuses everything, even the question whether
  a path exists.
- A worker may look for its own source, as `inspect` does. Its `stat` of such a file, and its `lstat` of the directories
  above, are refused without failing the task.

A program that a task starts would fail the task by examining the fenced directories for its own fence. The worker
therefore names them in `ZMESH_FENCED`, and the program takes them over unlisted, along with the covered names in /tmp.
Its workers on the same host enter the task's namespace, through `ZMESH_JOB_NAMESPACES`. There a fenced path gives them
a plain EACCES, which they may ignore. Under the guard, they are not fenced.

A submitted job holds the fence as it was at the submission, with the names in the directories above the job's own, so
that upward searches succeed. files/jobs/fencing.py writes the rules to the file in `ZMESH_JOB_FENCE`. A program of the
job adds them to its own fence, and its workers on the job's host install the same guard.
"""
