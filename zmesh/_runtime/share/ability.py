"""What this host can do for programs that share directories."""

from collections.abc import Sequence

from zmesh._system import mounts

FULL, RELATIVE, NONE = "full", "relative", "none"


def describe(found: Sequence[str]) -> str:
    """Return a phrase for what `probe` has returned. A private node reports nothing."""
    level, limit = found[:2] if len(found) >= 2 else (NONE, "it has not tried")
    if level == FULL:
        return "can mount shared directories"
    if level == RELATIVE:
        return f"can mount shared directories only for relative paths, because {limit}"
    return f"cannot mount shared directories, because {limit}"


def probe(directory: str) -> tuple[str, str]:
    """Return the host's ability, and unless that is FULL, what limits it. The process should have only one thread.

    Args:
        directory: Where to try a mount.
    """
    if problem := mounts.why_no_device():
        return NONE, problem
    if mounts.can_use_namespace():
        return FULL, ""
    remedy = mounts.namespace_remedy()
    if problem := mounts.why_no_fusermount(directory):
        return NONE, f"user namespaces are denied, and so is a mount without them ({problem}): {remedy}"
    return RELATIVE, f"user namespaces are denied: {remedy}"
