"""What this host can do for programs that share directories."""

from collections.abc import Sequence

from zmesh._system import mounts

FULL, RELATIVE, NONE = "full", "relative", "none"


def describe(found: Sequence[str]) -> str:
    """Return a phrase for what `probe` has returned. A node before 0.5 reports nothing."""
    level, limit = found[:2] if len(found) >= 2 else (NONE, "its release of zmesh is too old")
    if level == FULL:
        return "can mount shared directories"
    if level == RELATIVE:
        return f"can mount shared directories only for relative paths, because {limit}"
    return f"cannot mount shared directories, because {limit}"


def probe() -> tuple[str, str]:
    """Return the host's ability, and unless that is FULL, what limits it. The process should have only one thread."""
    if problem := mounts.why_no_device():
        return NONE, problem
    if mounts.can_use_namespace():
        return FULL, ""
    remedy = f"an administrator can run `{mounts.namespace_remedy()}` once"
    if mounts.fusermount_path():
        return RELATIVE, f"user namespaces are denied: {remedy}"
    return NONE, f"user namespaces are denied, and fusermount3 is missing: {remedy}"
