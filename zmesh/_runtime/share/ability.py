"""What this host can do for programs that share directories."""

from collections.abc import Sequence

from zmesh._options.limits import PER_HOST_VARIABLE
from zmesh._system import mounts, seccomp

FULL, RELATIVE, NONE, UNGUARDED = "full", "relative", "none", "unguarded"


def describe(found: Sequence[str]) -> str:
    """Return a phrase for what `probe` has returned. A private node reports nothing."""
    level, limit = found[:2] if len(found) >= 2 else (NONE, "it has not tried")
    if level == FULL:
        return "can mount shared directories"
    if level == RELATIVE:
        return f"can mount shared directories only for relative paths, and absolute ones fail, because {limit}"
    if level == NONE:
        return f"cannot mount shared directories, so tasks get a read-only snapshot, because {limit}"
    return (
        f"fails the tasks of programs whose directory it lacks, unless they set {PER_HOST_VARIABLE}=/, because {limit}"
    )


def probe(directory: str) -> tuple[str, str]:
    """Return the host's ability, and unless that is FULL, what limits it. The process should have only one thread.

    Args:
        directory: Where to try a mount.
    """
    level, limit = _probe_mounts(directory)
    if level != FULL and (problem := seccomp.probe()):
        return UNGUARDED, f"it cannot check which files tasks use ({problem}), and {limit}"
    return level, limit


def _probe_mounts(directory: str) -> tuple[str, str]:
    if problem := mounts.why_no_device():
        return NONE, problem
    if mounts.can_use_namespace():
        return FULL, ""
    remedy = mounts.namespace_remedy()
    if problem := mounts.why_no_fusermount(directory):
        return NONE, f"user namespaces are denied, and so is a mount without them ({problem}): {remedy}"
    return RELATIVE, f"user namespaces are denied: {remedy}"
