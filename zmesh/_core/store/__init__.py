"""Decides where object data is stored (in memory, on disk or on another host), and how it is transferred.

docs/internals/objects.md gives an overview. These are the reasons for the design:

- An object's home keeps no list of its copies, because that would have to be correct in every race between a transfer
  and a failure.
- References keep the original location of an object that has moved. Otherwise every borrower, including future ones,
  would have to be notified. A reader that fails there asks the home.
- Readers do not map spill files. That would need no space in the store, but a disk failure would kill the reader with
  SIGBUS. Reading into memory first confines the error to one object.
- If everything in memory is in use, a reader gets a private copy. Otherwise a program could not hold more arrays than
  fit in the store. These copies are not accounted for, so the node makes none when memory is low.
- If both disk and store are full, one object may be restored beyond the limit, which frees disk space for the next.
  Other requests are refused one at a time, starting with processes that already hold something.
"""
