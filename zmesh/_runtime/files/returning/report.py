"""Tells the user how the files that have come back differ from those of a run on one host."""

import os
from collections.abc import Iterable, Sequence

from zmesh._base.log import Log, warn
from zmesh._base.plural import some
from zmesh._options.limits import SHARE_ADVICE
from zmesh._runtime.files import copies, related
from zmesh._runtime.files.copies import Kind
from zmesh._runtime.files.returning.conflicts import is_database
from zmesh._runtime.files.returning.downloads import Version

_log = Log("zmesh.files")


def report_merge(versions: Sequence[Version]) -> None:
    """Warn of the changes that could not be applied as the tasks made them."""
    placed = [version for version in versions if version.path and not version.precedes_deletion]
    if placed:
        _log.info("fetched what tasks wrote on %s: %r", _hosts(placed), some(map(_local_name, placed)))
    if lost := [version for version in placed if version.conflict]:
        warn(
            "files.conflict",
            f"tasks on {_hosts(lost)} wrote {_names(lost)}, but {some(version.conflict for version in lost)}. Your "
            f"files stay as they are, and those of the tasks are kept as {some(version.path for version in lost)}. "
            "Let either the program or its tasks write a file, and close it here before they end. Move old outputs "
            f"away first, and send an input with the line `!NAME` in your ignore file. {SHARE_ADVICE}",
        )
    if renamed := [version for version in placed if version.is_renamed]:
        warn(
            "files.several_versions",
            f"there are different versions of {_names(renamed)} on several hosts. They are kept as "
            f"{some(map(_local_name, renamed))}. Let each task write a file of its own. {SHARE_ADVICE}",
        )
    updaters: dict[str, list[Version]] = {}
    for version in placed:
        if version.is_news and version.change.metadata.size and not version.conflict:
            updaters.setdefault(version.path, []).append(version)
    if merged := [one for same in updaters.values() if len(same) > 1 for one in same if _is_update(one)]:
        warn(
            "files.equal_updates",
            f"tasks on {_hosts(merged)} made the same update to their copies of {_names(merged)}, so it has only one "
            f"of them. Let each task write a file of its own. {SHARE_ADVICE}",
        )
    deleted = [version for version in versions if version.change.kind is Kind.DELETED and not version.precedes_deletion]
    # A journal stays with its database, and the user must not be told to delete it.
    changed = {version.local for version in versions if version.change.holds_data}
    deleted = [version for version in deleted if changed.isdisjoint(related.main_files(version.local))]
    if kept := [version for version in deleted if os.path.lexists(version.local)]:
        warn(
            "files.not_deleted",
            f"tasks on {_hosts(kept)} deleted or renamed {_names(kept)}, which stays here, as it is protected or may "
            "have another version. Delete it in the program instead",
        )


def report_replaced(versions: Sequence[Version]) -> None:
    """Name the earlier outputs that tasks may have meant to extend."""
    if replacing := [version for version in versions if version.replaced]:
        warn(
            "files.replaced",
            f"a command or compiled code on {_hosts(replacing)} wrote {_names(replacing)} without the earlier version, "
            "which that host did not have, so nothing was appended to that. It is kept as "
            f"{some(version.replaced for version in replacing)}. If tasks overwrite such an output, delete it in the "
            f"program first. {SHARE_ADVICE}",
        )


def _is_update(version: Version) -> bool:
    return version.is_appended or (version.is_read and bool(version.change.sent)) or is_database(version.path)


def _hosts(versions: Iterable[Version]) -> str:
    return some(version.host for version in versions)


def _names(versions: Iterable[Version]) -> str:
    return some(copies.original_name(version.change.name) for version in versions)


def _local_name(version: Version) -> str:
    return os.path.relpath(version.path, os.path.realpath(version.root))
