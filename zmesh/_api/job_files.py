"""What jobs and `zmesh leftovers` need from the runtime for their files."""

import contextlib
import os
from collections.abc import Collection, Iterable, Sequence

from zmesh._api.connection import require_running
from zmesh._core.effects import Send
from zmesh._options.limits import SHARE_VARIABLE
from zmesh._runtime.files.cache import cache_root
from zmesh._runtime.files.changes import Change as Change
from zmesh._runtime.files.changes import Kind as Kind
from zmesh._runtime.files.jobs import chunks as chunks
from zmesh._runtime.files.jobs import copies as copies
from zmesh._runtime.files.jobs import fencing as fencing
from zmesh._runtime.files.jobs import launcher as launcher
from zmesh._runtime.files.jobs import manifest as manifest
from zmesh._runtime.files.jobs.placing import Download as Download
from zmesh._runtime.files.jobs.selection import Selection as Selection
from zmesh._runtime.files.leftovers import list_leftovers as list_leftovers
from zmesh._runtime.files.leftovers import remove_leftovers as remove_leftovers
from zmesh._runtime.host import rundir
from zmesh._runtime.network.keyring import keyring_path
from zmesh._runtime.program import ray_mode
from zmesh._runtime.share import settings
from zmesh._runtime.share.export.tree import Tree
from zmesh._runtime.share.fence import ENCLOSING_VARIABLE as ENCLOSING_VARIABLE
from zmesh._runtime.share.settings import Share as Share
from zmesh._runtime.share.settings import is_below as is_below
from zmesh._runtime.share.settings import is_project as is_project
from zmesh._system.mounts import is_on_network as is_on_network
from zmesh._wire.messages import JobFiles
from zmesh.exceptions import ConfigError


def describe(project: str, further: Sequence[str]) -> Share:
    """Return what a program in a directory would share, if it added some directories to ZMESH_SHARE."""
    named = [*filter(None, os.environ.get(SHARE_VARIABLE, "").split(os.pathsep)), *further]
    return settings.describe(named, [project], is_fenced=not ray_mode.is_standing_in()) or Share({}, {}, [])


def select(share: Share, tops: Iterable[str], skipped: Collection[str]) -> Selection:
    """List the files of some shared directories; see `Selection`."""
    run_dir = require_running().information["run_dir"]
    key_file = (rundir.running(run_dir) or {}).get("settings", {}).get("key_file")
    secrets = [cache_root(), run_dir, *filter(None, [key_file])]
    with contextlib.suppress(ConfigError):  # the keys of all meshes
        secrets.append(os.path.dirname(os.path.dirname(keyring_path())))
    return Selection(Tree(share, secrets), tops, skipped)


def keep_host_for(copy: str) -> None:
    """In a job's runner, keep an autoscaler from stopping this host until the changes in a copy are fetched."""
    session = require_running()
    with session.reactor.turn():
        session.core.effects.append(Send(session.core.node, JobFiles(os.fsencode(copy))))
