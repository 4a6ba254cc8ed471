"""Builds the mount namespace in which a job's workers find the shared directories at their own paths, and the fence."""

import contextlib
import fcntl
import os
import socket
import stat
import sys
from collections.abc import Mapping, Sequence

from zmesh import _system
from zmesh._runtime.share import ssh_config
from zmesh._runtime.share.fence import ancestors
from zmesh._runtime.share.settings import (
    FILE_PLACEHOLDER_MODE,
    HOST_ROOT,
    PLACEHOLDER_MODE,
    Order,
    Share,
    is_below,
    is_placeholder,
    outermost,
)
from zmesh._runtime.share.zones import Zone, Zones
from zmesh._system import mounts

ENTRIES_MAX = 200  # of one fenced directory that are mounted back; the others appear as links
_DONE = b"done"


class Plan:
    """What to mount where. A *position* is a path without the links that this host has outside the fence.

    Args:
        roots: The shared directories that this host lacks.
        targets: For each path to provide, its real path on the program's machine.
        place: Where the whole file system is mounted.

    Attributes:
        sources: The directory to mount at each position, outermost first.
        interpreter: The position of the program's Python environment and the path of its `bin` in that, if the host
            lacks it.
        mount_points: All paths in the file system that are mounted, or mounted on.
        missing: The directories of this host that are mounted on, and may not exist.
        scaffolds: The directories that are empty but for the way to a target.
        trusted: The directories on the way to the program's import path that belong to root or to the expected user.
            In a user namespace, all other users look alike.
    """

    def __init__(
        self, order: Order, share: Share, zones: Zones, roots: list[str], targets: dict[str, str], place: str
    ) -> None:
        self._roots = roots
        self._zones = zones
        self.place = place
        self._tops = outermost([path for path, zone in zones.zones.items() if zone is Zone.FENCED])
        self.sources: dict[str, str] = {}
        self.mount_points: list[str] = []
        self.missing: list[str] = []
        self.scaffolds: list[str] = []
        self._prepare_directories(order.cache_root, [*targets, share.interpreter])
        wanted = self._kept() | {self._position(top): place + top for top in self._tops}
        for path, zone in zones.zones.items():
            if zone is Zone.SHARED:
                real = share.aliases.get(original := zones.original(path), original)
                wanted[self._position(path)] = place + real if self.is_mounted(real) else real
        self.interpreter = self._find_interpreter(share)
        if self.interpreter:
            wanted[self.interpreter[0]] = ""
        for position in sorted(wanted):
            self._add(position, wanted[position])
        owners = {**dict.fromkeys([*targets, os.path.expanduser("~")], 0), **order.paths}
        pairs = {(above, owner) for path, owner in owners.items() for above in ancestors(os.path.realpath(path))}
        self.trusted = [*{path for path, owner in pairs if os.path.exists(path) and os.stat(path).st_uid in (0, owner)}]

    def is_mounted(self, real: str) -> bool:
        """Return whether a path of the program's machine is reached through the file system."""
        return any(is_below(real, root) for root in self._roots)

    def _position(self, path: str) -> str:
        top = next((top for top in self._tops if is_below(path, top)), None)
        return os.path.realpath(path) if top is None else os.path.realpath(top) + path[len(top) :]

    def _prepare_directories(self, cache_root: str, targets: list[str]) -> None:
        """Create those that must be this host's own. One that it cannot have at its path is kept in the cache."""
        zones = self._zones
        hidden = [above for path in targets for above in ancestors(path) if zones.is_hidden(above)]
        for path in cache_root, *(zones.spellings(path)[-1] for path in hidden):
            with contextlib.suppress(OSError):
                os.makedirs(path, 0o700, exist_ok=True)
        for path in zones.fence.per_host:
            source = zones.own[path]
            try:
                if not os.path.exists(source):
                    os.makedirs(source, exist_ok=True)
            except OSError:
                os.makedirs(source := f"{cache_root}/unlocked/per-host{path}", exist_ok=True)
                zones.own |= dict.fromkeys(zones.spellings(path), source)

    def _kept(self) -> dict[str, str]:
        """Return {position: directory} of what stays this host's."""
        zones = self._zones
        paths = {path: zones.own.get(path, path) for path, zone in zones.zones.items() if zone is Zone.OWN}
        for top in (path for path, zone in zones.zones.items() if zone is Zone.FENCED):
            theirs = zones.fence.tops.get(zones.original(top))
            entries: list[os.DirEntry[str]] = []
            with contextlib.suppress(OSError), os.scandir(top) as listing:
                entries = [
                    entry
                    for entry in listing
                    if zones.is_hidden(entry.path) or (theirs is not None and entry.name not in theirs)
                ]
            for entry in entries[:ENTRIES_MAX]:
                if entry.path not in zones.zones and not is_placeholder(entry.path):
                    paths[entry.path] = entry.path
        return {self._position(path): os.path.realpath(real) for path, real in paths.items() if os.path.isdir(real)}

    def _find_interpreter(self, share: Share) -> tuple[str, str] | None:
        if not share.interpreter or os.path.exists(share.interpreter):
            return None
        directory = os.path.dirname(share.interpreter)
        top = next((top for top in share.installed if is_below(directory, top)), None)
        if top is None or any(is_below(own, top) for own in (sys.prefix, sys.base_prefix)):
            return None
        is_covered = self._zones.find(os.path.dirname(top))[0] is not Zone.OWN
        if is_covered or not os.path.exists(top) or is_placeholder(top):
            return self._position(top), os.path.relpath(directory, top)
        return None

    def _add(self, position: str, source: str) -> None:
        """Plan a mount, after those above it."""
        cover = next((above for above in ancestors(position) if above in self.sources), None)
        underneath = position if cover is None else self.sources[cover] + position[len(cover) :]
        if underneath == source and not self._is_served(source):
            return
        self.sources[position] = source
        self.mount_points += [path[len(self.place) :] for path in (source, underneath) if self._is_served(path)]
        if not self._is_served(underneath):
            self.missing.append(os.path.realpath(underneath))

    def _is_served(self, path: str) -> bool:
        return is_below(path, self.place)


def start(plan: Plan, cleanup: contextlib.ExitStack) -> tuple[socket.socket, list[int], list[int]]:
    """Start to build the namespace in a child process.

    Returns:
        The socket for `finish`, two descriptors of the FUSE connection, which must be served meanwhile, and the
        namespaces.
    """
    mounts.load_cuda_module()
    os.makedirs(plan.place, 0o700, exist_ok=True)
    added: dict[str, list[str]] = {}
    for target in plan.missing:
        if (base := base_of(target, cleanup)) != target:
            added.setdefault(base, []).append(target)
            first = next(path for path in ancestors(target) if os.path.dirname(path) == base)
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


def create(added: Mapping[str, list[str]], staging: str) -> list[int]:
    """Like `mounts.unshare`, but keep ssh working, and add mount points to the directories that `base_of` has named."""
    ssh_files = ssh_config.files_of_root() if os.getuid() else {}
    namespaces = mounts.unshare()
    if ssh_files:
        mounts.replace_files(ssh_files, staging)
    for directory in sorted(added):
        mounts.rebuild(directory, added[directory], staging)
    return namespaces


def _build(plan: Plan, added: dict[str, list[str]], link: socket.socket) -> None:
    namespaces = create(added, plan.place)
    device = mounts.mount_fuse(plan.place)
    socket.send_fds(link, [b"."], [device, clone := mounts.clone(device), *namespaces])
    os.close(device)
    os.close(clone)
    mounts.bind("/", f"{plan.place}/{HOST_ROOT}")
    pinned = {path: source and mounts.pin(source) for path, source in plan.sources.items()}
    for path, source in pinned.items():
        if source:
            mounts.bind(source, path)
        elif plan.interpreter:
            with mounts.filling(path):
                _link_interpreter(os.path.join(path, plan.interpreter[1]))


def _link_interpreter(directory: str) -> None:
    """Fill a directory with this host's commands. Through a link, Python would not find its own environment."""
    import shlex
    import sysconfig

    os.makedirs(directory, exist_ok=True)
    for name in "python", "python3", "python{}.{}".format(*sys.version_info):
        with open(os.open(f"{directory}/{name}", os.O_WRONLY | os.O_CREAT, 0o755), "wb") as file:
            file.write(os.fsencode(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} "$@"\n'))
    with contextlib.suppress(OSError), os.scandir(sysconfig.get_path("scripts")) as entries:
        for entry in entries:
            with contextlib.suppress(FileExistsError):
                os.symlink(entry.path, f"{directory}/{entry.name}")


def hold_placeholder(path: str, cleanup: contextlib.ExitStack, *, is_directory: bool) -> bool:
    """Make sure that something of this kind can be mounted at a path, and return whether that has succeeded."""
    with contextlib.suppress(OSError):
        if is_directory:
            os.mkdir(path, PLACEHOLDER_MODE)
        else:
            os.mknod(path, stat.S_IFREG | FILE_PLACEHOLDER_MODE)
    with contextlib.suppress(OSError):
        is_suitable = stat.S_IFMT(os.lstat(path).st_mode) == (stat.S_IFDIR if is_directory else stat.S_IFREG)
        return is_suitable and (not is_placeholder(path) or _hold(path, cleanup))
    return False


def add_mounts(namespaces: Sequence[str], sources: Mapping[str, str]) -> tuple[int, int]:
    """Start to mount further paths in a child process. Return its ID, and a descriptor that tells of its end."""
    reader, writer = os.pipe()
    if (pid := os.fork()) == 0:
        try:
            # It must not keep the FUSE connection for whose replies it waits. `closerange` may try every number.
            for fd in _system.open_descriptors().keys() - {writer}:
                os.close(fd)
            mounts.enter(list(namespaces), may_mount=True)
            for path, source in sources.items():
                with contextlib.suppress(OSError):  # it has gone
                    mounts.bind(source, path)
        finally:
            os._exit(0)
    os.close(writer)
    return pid, reader


def base_of(target: str, cleanup: contextlib.ExitStack) -> str:
    """Return the target if it can be mounted on, or else the directory above it that must be rebuilt.

    A rebuilt directory is read-only, so one in which tasks may write, such as the home directory, gets a placeholder.
    """
    while True:
        paths = [*ancestors(target)]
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
    is_directory = os.path.isdir(path)

    def release() -> None:
        with contextlib.suppress(OSError):
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if is_placeholder(path):
                (os.rmdir if is_directory else os.unlink)(path)
        os.close(fd)

    if mounts.is_on_network(path):  # a lock on a directory does not reach other hosts, so it stays
        return True
    with contextlib.suppress(FileNotFoundError):
        fd = os.open(path, (os.O_RDONLY if is_directory else os.O_WRONLY) | os.O_NOFOLLOW)
        fcntl.flock(fd, fcntl.LOCK_SH)
        if os.path.samestat(os.fstat(fd), os.stat(path)):
            cleanup.callback(release)
            return True
    return False
