"""Builds the mount namespace in which a job's workers find the shared directories at their own paths."""

import contextlib
import fcntl
import importlib.util
import os
import socket
import sys
from collections.abc import Iterator

from zmesh._runtime.share import ssh_config
from zmesh._runtime.share.settings import (
    PLACEHOLDER_MODE,
    Order,
    Share,
    environment_paths,
    is_below,
    is_placeholder,
    outermost,
)
from zmesh._system import mounts

_DONE = b"done"


class Plan:
    """What to mount where.

    Args:
        roots: The shared directories that this host lacks.
        targets: For each path to provide, its real path on the program's machine.
        place: Where the whole file system is mounted.

    Attributes:
        kept: The directories that stay this host's, although they are inside a shared one.
        mount_points: All paths in the file system that are mounted, or mounted on.
        scaffolds: The directories that are empty but for the way to a target.
        trusted: The directories on the way to the program's import path that belong to root or to the expected user.
            In a user namespace, all other users look alike.
    """

    def __init__(self, order: Order, share: Share, roots: list[str], targets: dict[str, str], place: str) -> None:
        self._roots = roots
        self.place = place
        self.targets = {os.path.realpath(path): real for path, real in targets.items()}
        self.kept: list[str] = []
        self.mount_points = [*filter(self.is_mounted, targets.values())]
        own = [
            *own_paths([*targets, next(iter(order.paths))]),
            *share.installed,
            os.path.dirname(place),
            order.cache_root,
        ]
        own = [spelling for path in filter(os.path.isdir, own) for spelling in (path, os.path.realpath(path))]
        for target, real in self.targets.items():
            inside = outermost([path for path in own if is_below(path, target) and path != target])
            self.kept += inside
            self.mount_points += [real + path[len(target) :] for path in inside]
        self.scaffolds: list[str] = []
        owners = {**dict.fromkeys([*self.targets, os.path.expanduser("~")], 0), **order.paths}
        pairs = {(above, owner) for path, owner in owners.items() for above in _ancestors(os.path.realpath(path))}
        self.trusted = [*{path for path, owner in pairs if os.path.exists(path) and os.stat(path).st_uid in (0, owner)}]

    def is_mounted(self, real: str) -> bool:
        """Return whether a path of the program's machine is reached through the file system."""
        return any(is_below(real, root) for root in self._roots)


def own_paths(in_use: list[str]) -> Iterator[str]:
    """Yield the directories from which this host's workers run."""
    for prefix in (sys.prefix, sys.base_prefix):
        yield from environment_paths(prefix, in_use)
    yield from (path for path in sys.path if path.endswith(("site-packages", "dist-packages")))
    for spec in filter(None, map(importlib.util.find_spec, ("zmesh", "zmesh_cli"))):
        yield from spec.submodule_search_locations or ()


def _ancestors(path: str) -> Iterator[str]:
    yield path
    while path != (path := os.path.dirname(path)):
        yield path


def start(plan: Plan, cleanup: contextlib.ExitStack) -> tuple[socket.socket, list[int], list[int]] | None:
    """Start to build the namespace in a child process, or return None if that is denied.

    Returns:
        The socket for `finish`, two descriptors of the FUSE connection, which must be served meanwhile, and the
        namespaces.
    """
    if not mounts.can_use_namespace():
        return None
    mounts.load_cuda_module()
    os.makedirs(plan.place, 0o700, exist_ok=True)
    added: dict[str, list[str]] = {}
    for target in plan.targets:
        if (base := base_of(target, cleanup)) != target:
            added.setdefault(base, []).append(target)
            first = next(path for path in _ancestors(target) if os.path.dirname(path) == base)
            plan.scaffolds.append(base if is_placeholder(base) else first)
    ours, theirs = socket.socketpair()
    if os.fork() == 0:
        try:
            os.close(0)  # the node learns of the agent's death from its channel
            _build(plan, added, theirs)
            theirs.sendall(_DONE)
        except OSError as error:
            theirs.sendall(f".{error}".encode(errors="replace"))
        finally:
            os._exit(0)
    theirs.close()
    _, fds, _, _ = socket.recv_fds(ours, 1, 4)
    if not fds:
        finish(ours)
    return ours, fds[:2], fds[2:]


def finish(link: socket.socket) -> None:
    """Wait for the child process, and raise OSError if it has failed."""
    os.wait()
    with link:
        if (outcome := link.recv(4096)) != _DONE:
            raise OSError(f"mounting has failed: {outcome.decode(errors='replace').lstrip('.')}")


def _build(plan: Plan, added: dict[str, list[str]], link: socket.socket) -> None:
    ssh_files = ssh_config.files_of_root() if os.getuid() else {}
    namespaces = mounts.unshare()
    if ssh_files:
        mounts.replace_files(ssh_files, plan.place)
    for directory in sorted(added):
        mounts.rebuild(directory, added[directory], plan.place)
    device = mounts.mount_fuse(plan.place)
    socket.send_fds(link, [b"."], [device, clone := mounts.clone(device), *namespaces])
    os.close(device)
    os.close(clone)
    sources = {path: plan.place + real if plan.is_mounted(real) else real for path, real in plan.targets.items()}
    pinned = {path: mounts.pin(source) for path, source in (sources | {path: path for path in plan.kept}).items()}
    for path, source in pinned.items():
        mounts.bind(source, path)


def base_of(target: str, cleanup: contextlib.ExitStack) -> str:
    """Return the target if it can be mounted on, or else the directory above it that must be rebuilt.

    A rebuilt directory is read-only, so one in which tasks may write, such as the home directory, gets a placeholder.
    """
    while True:
        paths = [*_ancestors(target)]
        depth = next(n for n, path in enumerate(paths) if os.path.isdir(path) and os.access(path, os.R_OK | os.X_OK))
        base = paths[depth]
        if is_placeholder(base):
            if _hold(base, cleanup):
                return base
        elif base == target:
            return base
        else:
            try:
                os.mkdir(paths[depth - 1], PLACEHOLDER_MODE)
            except OSError:
                if not is_placeholder(paths[depth - 1]):
                    return base


def _hold(path: str, cleanup: contextlib.ExitStack) -> bool:
    """Keep a placeholder until the last agent that uses it exits: deleting it would unmount it in every namespace."""

    def release() -> None:
        with contextlib.suppress(OSError):
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.rmdir(path)
        os.close(fd)

    if mounts.is_on_network(path):  # a lock on a directory does not reach other hosts, so it stays
        return True
    with contextlib.suppress(FileNotFoundError):
        fd = os.open(path, os.O_RDONLY)
        fcntl.flock(fd, fcntl.LOCK_SH)
        if os.path.samestat(os.fstat(fd), os.stat(path)):
            cleanup.callback(release)
            return True
    return False
