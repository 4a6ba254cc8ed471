"""Runs a job's command in a mount namespace, in which its copies are at the paths of their originals.

The runner has threads, so it starts this module as a process, which becomes the command.
"""

import contextlib
import json
import os
import signal
import sys
from collections.abc import Mapping

from zmesh import _system
from zmesh._options.limits import JOB_NAMESPACES_VARIABLE
from zmesh._runtime.files.cache import cache_root
from zmesh._runtime.files.changes import is_environment
from zmesh._runtime.share import namespace, zones
from zmesh._runtime.share.settings import is_below, outermost
from zmesh._system import mounts

_BOOT = "import sys; sys.path[:] = {path!a}; from zmesh._runtime.files.jobs.launcher import main; main()"


def wrap(
    command: list[str], binds: Mapping[str, str], variables: Mapping[str, str], cleanup: contextlib.ExitStack
) -> list[str]:
    """Return a command line that runs another in the directory PWD of its variables.

    Args:
        binds: For each path to provide, the directory that is to appear there.
        cleanup: Removes the empty directories that are created to be mounted on.
    """
    outer = outermost(list(binds))
    binds = {os.path.realpath(path) if path in outer else path: source for path, source in binds.items()}
    added: dict[str, list[str]] = {}
    for path in map(os.path.realpath, outer):
        if (base := namespace.base_of(path, cleanup)) != path:
            added.setdefault(base, []).append(path)
    directory = variables["PWD"]
    environments = filter(is_environment, map(os.path.dirname, os.get_exec_path(variables)))
    own = filter(os.path.isdir, (*zones.own_paths([*binds, directory]), *environments, cache_root()))
    kept = [path for path in own if any(is_below(path, top) and path != top for top in binds)]
    search_path = [*sys.path, os.path.dirname(os.path.dirname(os.path.dirname(mounts.__file__)))]
    plan = json.dumps([added, binds, outermost(kept), os.path.join(cache_root(), "unlocked"), directory])
    return [sys.executable, "-I", "-S", "-c", _BOOT.format(path=search_path), plan, *command]


def main() -> None:
    """Carry out the plan in the first argument, and execute the others."""
    added, binds, kept, staging, directory = json.loads(sys.argv[1])
    try:
        mounts.load_cuda_module()
        kinds = "user mnt" if len(namespace.create(added, staging)) > 1 else "mnt"
        sources = {path: mounts.pin(source) for path, source in (binds | {path: path for path in kept}).items()}
        for path in sorted(sources):
            os.makedirs(path, exist_ok=True)
            mounts.bind(sources[path], path)
        os.chdir(directory)
    except OSError as error:
        sys.exit(f"zmesh: the host {os.uname().nodename} cannot put the job's files at their paths: {error}")
    for number in signal.SIGPIPE, signal.SIGXFSZ:  # Python ignores them
        signal.signal(number, signal.SIG_DFL)
    variables = _system.initial_environment(os.getpid())  # Python may have changed the locale since
    variables[JOB_NAMESPACES_VARIABLE.encode()] = kinds.encode()
    os.execve(sys.argv[2], sys.argv[2:], variables)
