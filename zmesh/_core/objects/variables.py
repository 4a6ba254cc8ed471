"""Orders the versions of a script's variable, and decides which of two copies a process keeps.

The script, its tasks and its actors each change their own copy of a variable. `_runtime/values/` detects the changes
and moves the values.
"""

from typing import NamedTuple


class Version(NamedTuple):
    """Identifies one value of a variable.

    Attributes:
        counts: The number of changes by the script, then by its tasks, then by theirs. A change resets the later
            counts, so the script's changes supersede those that tasks have made before.
        author: The worker that made the change; empty for the script.
        serial: A number that is unique in that worker.
        is_mutation: Whether the script has modified the value in place, instead of assigning it.
    """

    counts: tuple[float, ...] = (0,)
    author: str = ""
    serial: int = 0
    is_mutation: bool = False

    def advanced(self, depth: int, author: str, serial: int, is_mutation: bool) -> "Version":
        """Return the version after a change at this nesting level of tasks, which is 0 for the script."""
        *outer, count = (*self.counts, *[0] * depth)[: depth + 1]
        return Version((*outer, count + 1), author, serial) if depth else Version((count + 1,), is_mutation=is_mutation)

    def discards(self, other: "Version") -> bool:
        """Return whether this version lacks a worker's change that it would include if both had shared one object."""
        return self.is_mutation and bool(other.author) and other.counts < self.counts


class Fingerprint(NamedTuple):
    """Changes when a variable is assigned or mutated. The default stands for a variable that does not exist.

    Attributes:
        identity, digest: The id() of the value, and a digest of its pickle. Other processes cannot compare these.
        checksum: A checksum of the value's large buffers, which the digest leaves out.
        has_code: Whether the value contains a function that is pickled by value.
    """

    identity: int = 0
    digest: bytes = b""
    checksum: int = 0
    has_code: bool = False
    is_large: bool = False


class Variable(NamedTuple):
    """What a process knows about its copy of a variable. `received` is the version before its own changes."""

    version: Version = Version()
    received: Version = Version()
    fingerprint: Fingerprint = Fingerprint()

    def yields_to(self, offered: Version, depth: int, actor: str, is_same_call: bool, has_run: bool) -> bool:
        """Return whether another copy replaces this one.

        Of the copies in one call, the latest wins. Otherwise a value brings its own variables, unless the script has
        changed them since, or this process has built on what it received.

        Args:
            depth: The nesting level of the running task. Its callers count as the script.
            actor: This process's name as an author, if it is an actor. An actor has several callers, so only the script
                itself supersedes what it has.
            has_run: Whether this process's changes are state. Before a task runs, they are a cache of earlier calls.
        """
        if offered in (self.version, self.received) or (actor and offered.author == actor):
            return False
        if has_run and self.version != self.received and not (actor and offered.author):
            return offered.counts > self.version.counts
        floor = self.version.counts if is_same_call else self.received.counts[: 1 if actor else depth]
        return offered.counts >= floor
