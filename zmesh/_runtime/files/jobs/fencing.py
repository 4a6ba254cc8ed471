"""Fences a job's command as a task is fenced. The guard does it on every host, since the submitter may be gone."""

import contextlib
import json
import os
import tempfile
from collections.abc import Callable, Sequence
from typing import Any

from zmesh import _system
from zmesh._options.limits import JOB_FENCE_VARIABLE, PER_HOST_VARIABLE, SHARE_VARIABLE
from zmesh._runtime.share import temporary_files
from zmesh._runtime.share.fence import ENCLOSING_VARIABLE, Fence, ancestors, enclosing, names_in
from zmesh._runtime.share.settings import Share
from zmesh._runtime.share.worker import shared
from zmesh._runtime.share.zones import Zone, Zones
from zmesh.exceptions import MeshError


def describe(share: Share) -> dict[str, Any]:
    """On the submitting machine, return the fence around a job's directories, or {} if the user has switched it off."""
    if not share.fence:
        return {}
    fence = Fence(*share.fence)
    # Tools such as git search the directories above their own, and the guard must know which names those lack.
    above = {path for top in (*share.roots, *share.aliases) for path in ancestors(os.path.dirname(top))}
    unlisted = [path for path in above - fence.tops.keys() if fence.covers(path) and not share.contains(path)]
    tops = {**fence.tops, **{path: names_in(path) for path in unlisted if not enclosing()}}
    return {
        "fence": [*fence._replace(tops=tops, setting=SHARE_VARIABLE)],
        "temporary": dict(temporary_files.Watcher(fence).current().files),
        "machine": _system.file_view_id(),
    }


def enter(
    description: dict[str, Any],
    present: Sequence[str],
    lacking: Sequence[str],
    limit: str,
    variables: dict[str, str],
    cleanup: contextlib.ExitStack,
) -> Callable[[], list[str]]:
    """In a job's runner, guard the command that it is about to start. Return what lists the refused uses of paths.

    Args:
        description: What `describe` has returned.
        present, lacking: The job's directories that the command has at their own paths, and those that it has not.
        limit: Ends each error.
        variables: Those of the command, which are updated.

    Raises:
        MeshError: This host has no guard.
    """
    fence = description["fence"] if description and description["machine"] != _system.file_view_id() else ()
    if not (fence or lacking):
        return list
    share = Share(dict.fromkeys([*present, *lacking], ()), {}, [], fence=fence)
    rules: dict[str, Any] = {
        "share": share,
        "lacking": lacking,
        "present": [*present, *map(os.path.realpath, present)],
        "limit": limit,
        "files": _system.file_view_id(),  # identifies the workers of this host
        "temporary": description["temporary"] if fence else {},
        "names": _fenced_names(Zones(share, lacking, [])),
    }
    try:
        guard = shared.guard_command(rules)
    except OSError as error:
        if not fence:
            return list
        raise MeshError(
            f"{os.uname().nodename} cannot check which files a job uses: {error.strerror}. If it uses none of yours "
            f"outside its directories: export {PER_HOST_VARIABLE}=/"
        ) from None
    file = cleanup.enter_context(tempfile.NamedTemporaryFile("w", prefix=".zmesh-fence-"))  # noqa: SIM115
    json.dump(rules, file)
    file.flush()
    variables[JOB_FENCE_VARIABLE], variables[ENCLOSING_VARIABLE] = file.name, os.pathsep.join(rules["names"])
    return lambda: [note for _, note in guard.take_errors()]


def _fenced_names(zones: Zones) -> dict[str, list[str] | None]:
    """Return the names that either machine has in each fenced directory, which the job's programs must not list."""
    names: dict[str, list[str] | None] = {}
    for path in (path for path, zone in zones.zones.items() if zone is Zone.FENCED):
        theirs = zones.fence.tops.get(zones.original(path))
        ours = names_in(path) if theirs is not None and os.path.isdir(path) else []
        visible = [name for name in ours or () if not zones.is_hidden(f"{path}/{name}")]
        names[path] = None if theirs is None or ours is None else sorted({*theirs, *visible})
    return names
