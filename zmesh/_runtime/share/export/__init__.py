"""The side of the program's machine, which carries out the file operations of other hosts.

These are the reasons for the design:

- A file is identified by device and inode, with an index of the device in the upper bits of each inode number. A
  request names a path and the inode of its directory, and gets ESTALE if another directory has taken that path.
  Recently used directories are kept open, so that their numbers are not reused. Only the shared directories themselves,
  and those that lead to a mount point, are identified by path.
- The export remembers which host got each block last, and has that host forward it, so that contents cross the
  program's link once.
- A link that leaves the shared directories leads to a *stand-in*, which has the target's attributes and refuses all
  else. `readlink` gives the real target if that is fenced, and otherwise fails the task, because the target would lead
  to the host's own files. /proc tells which of the two a thread is doing.
- A patch of mapped pages is refused if another machine has changed the same bytes. While a host has claimed a file as
  shared memory, the export locks the whole file on its own machine.
"""
