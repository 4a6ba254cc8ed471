"""Validates the directories that a program shares, and describes them to nodes, agents and workers."""

import contextlib
import enum
import itertools
import os
import stat
import sys
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from zmesh import _system
from zmesh._base import stamps, start
from zmesh._options.limits import SHARE_VARIABLE, is_text
from zmesh._runtime.share import fence
from zmesh._wire.constraints import shares_directories
from zmesh.exceptions import ConfigError

if TYPE_CHECKING:
    from zmesh._options.ignore_files import Exclusions

DIRECTORIES_MAX = 500  # that one program names
SECRETS = (".env", ".env.*")  # these are hidden outside the directories that the user has named
REPOSITORY = r"(?i)/\.git(?=/|\Z)"  # finds the part of a path that is read-only there
# Unless it is named, none of these is shared, nor what is in the second group. The rest of /usr counts as that too.
_SYSTEM = ("/opt", "/private", "/run", "/usr/local/src", "/usr/src", "/var", "/var/lib", "/var/log")
_SYSTEM_TREES = ("/bin", "/boot", "/etc", "/lib", "/lib64", "/private/etc", "/sbin", "/System")
PLACEHOLDER_MODE = 0o1700  # marks an empty directory on a host that exists only to be mounted on
FILE_PLACEHOLDER_MODE = 0o1200  # likewise for a file, which must not be readable as an empty one
HOST_ROOT, TEMPORARY_FILES = ".zmesh-host", ".zmesh-temporary"  # beside `View.status_file`; see fenced_nodes.py


class Status(enum.IntEnum):
    """What a worker asks of its mount, as the offset at which it reads `View.status_file`."""

    FINISH = 0  # like CONFIRM, at the end of a task
    CONFIRM = 1  # wait for its writes, and return its errors
    BEGIN = 2  # make its mappings current
    REFRESH = 3  # make the files that it keeps open for reading current
    RESUME = 4  # accept its changes again, after a write has failed
    NEWS = 5  # it has got a message, so check what is cached before it is shown
    REPEATABLE = 6  # a retry of the task may repeat this thread's next changes
    UNREPEATABLE = 7
    DRAIN = 8  # wait while its other threads write, since they are about to be killed
    EXIT = 9  # wait for its writes, and fail the program if one has failed
    SETTLE = 10  # wait for its writes, and return the error of one that has failed, once
    ACTOR = 11  # it hosts an actor, whose changes are published
    HAND_OVER = 12  # like FINISH, but return a ticket if possible, instead of waiting
    POLL = 13  # return the tickets that have been confirmed
    AWAIT_TICKETS = 14  # the same, after waiting for all


class Share(NamedTuple):
    """What one program shares. All paths are absolute."""

    # The (inode, ctime, whether the ctime was renewed) of each directory. None is in another, or has links in its path.
    roots: Mapping[str, Sequence[int]]
    aliases: Mapping[str, str]  # the real path of each directory that was named through a symbolic link
    installed: Sequence[str]  # the program's Python environments, which hosts replace with their own
    commands: Sequence[str] = ()  # the directories on the program's PATH
    platform: str = ""
    libraries: Sequence[str] = ()  # those on its LD_LIBRARY_PATH
    named: Sequence[str] = ()  # the real paths of the directories that the user has named
    interpreter: str = ""  # the program's `sys.executable`
    fence: Sequence[Any] = ()  # the fields of its Fence, if it has one

    def contains(self, path: str) -> bool:
        """Return whether a path is in a shared directory."""
        return any(is_below(path, top) for top in (*self.roots, *self.aliases))

    def is_named(self, path: str) -> bool:
        """Return whether a real path is in a directory that the user has named."""
        return any(is_below(path, top) for top in self.named)

    def named_in(self, directory: str) -> dict[str, str]:
        """Return {relative name: real path} of the shared directories below one. Needs no file system."""
        paths = [path for path in (*self.roots, *self.aliases) if is_below(path, directory) and path != directory]
        return {os.path.relpath(path, directory): self.aliases.get(path, path) for path in outermost(paths)}


class Order(NamedTuple):
    """What a node tells an agent."""

    origin: str  # the program's node in hexadecimal, or "" if it is this one
    share: Sequence[Any] | None  # the fields of a Share; None while the agent only serves its host's cache
    paths: Mapping[str, int]  # the program's working directory and import path, each with its owner there
    run_directory: str
    cache_root: str
    secrets: Sequence[str]
    node: str  # its ID in hexadecimal
    host: str  # the address of the node, or "" if it is a remote client's
    namespaces: Sequence[str] = ()  # those in which the export finds the directories


class View(NamedTuple):
    """How the workers of one host reach a job's shared directories. By default they are simply there."""

    problem: str = ""  # why they cannot be mounted, so that workers use a snapshot
    status_file: str = ""  # see mount/workers.py
    namespaces: Sequence[str] = ()  # the paths of those to enter
    moved: Mapping[str, str] = {}  # without namespaces: where each directory is mounted instead
    scaffolds: Sequence[str] = ()  # see `namespace.Plan`
    trusted: Sequence[str] = ()  # likewise
    lacking: Sequence[str] = ()  # the roots that the host lacks, if that is known
    limit: str = ""  # why they are moved, and the remedy
    zones: Sequence[Any] = ()  # the arguments of the `zones.Table` of a mount


def of_job(config: Mapping[str, Any], job: bytes) -> Share | None:
    """Return what the program of a job shares, if anything."""
    return Share(*config["share"]) if shares_directories(config, job) else None


def describe(given: object, directories: Sequence[str] = (), *, is_fenced: bool = False) -> Share | None:
    """Return what a program shares, or None if it has no `directories` and names none.

    Args:
        given: The argument `share` of `init`. None stands for the environment variable.
        directories: Those of the program, which are shared as far as that is safe.

    Raises:
        ConfigError: A named directory does not exist, or must not be shared.
    """
    setting, paths = _named(given)
    if not (paths or directories):
        return None
    named = dict(_resolve(setting, path) for path in paths)
    real_paths = _defaults(directories) | named
    tops = outermost([*real_paths.values()])
    _refuse_hidden(setting, named.values(), tops)
    with contextlib.suppress(OSError):  # a shell keeps the links through which the user has entered a directory
        logical = os.environ.get("PWD", "")
        if os.path.isabs(logical) and is_text(logical + (real := os.path.realpath(logical, strict=True))):
            real_paths |= {os.path.normpath(logical): real for top in tops if is_below(real, top)}
    aliases = {path: real_paths[path] for path in outermost([*tops, *real_paths]) if path not in tops}
    in_use = [*tops]
    with contextlib.suppress(FileNotFoundError):
        in_use.append(os.getcwd())
    installed = environment_paths(os.path.realpath(sys.prefix), in_use)
    installed += [os.path.realpath(path) for path in sys.path if path.endswith(("site-packages", "dist-packages"))]
    installed += [f"{path}/.venv" for path in in_use if os.path.isfile(f"{path}/.venv/pyvenv.cfg")]
    installed = outermost([*filter(is_text, installed)])
    return Share(
        {top: _stamp(top) for top in tops},
        aliases,
        installed,
        [*filter(is_text, os.get_exec_path())],
        platform(),
        [*filter(is_text, os.environ.get("LD_LIBRARY_PATH", "").split(os.pathsep))],
        outermost([*named.values()]),
        sys.executable if is_text(sys.executable) else "",
        fence.describe([*tops, *aliases], _around(tops), [*named], setting) if is_fenced else (),
    )


def _around(tops: Sequence[str]) -> list[str]:
    """Return the highest directories of the user's that hold these, such as /opt/lab for /opt/lab/code."""
    return outermost([above for top in tops for above in fence.ancestors(os.path.dirname(top)) if is_project(above)])


def _named(given: object) -> tuple[str, list[str]]:
    """Return the name of the setting that applies, and its paths."""
    setting = "share"
    if given is None:
        setting, given = SHARE_VARIABLE, [*filter(None, os.environ.get(SHARE_VARIABLE, "").split(os.pathsep))]
        if os.environ.get(SHARE_VARIABLE) == start.SHARE:  # the program may have changed its directory since
            given = [os.path.join(start.DIRECTORY, os.path.expanduser(path)) for path in given]
    elif isinstance(given, str | os.PathLike):
        given = [given]
    if not isinstance(given, list | tuple) or not all(isinstance(path, str | os.PathLike) for path in given):
        raise ConfigError(f"share must be a list of directories; got {given!r}")
    if len(given) > DIRECTORIES_MAX:
        raise ConfigError(f"{setting} names more than {DIRECTORIES_MAX} directories: name one that contains them")
    return setting, [*map(os.fsdecode, given)]


def _defaults(directories: Sequence[str]) -> dict[str, str]:
    """Return {path: real path} of those directories that may be shared unasked, and of their links' targets."""
    found = {path: os.path.realpath(path) for path in directories if is_project(path)}
    for directory in set(found.values()):
        for link in _links_in(directory):
            real = os.path.realpath(link)
            is_new = not any(is_below(real, top) for top in found.values())
            is_environment = os.path.exists(f"{real}/pyvenv.cfg")
            if (
                is_new
                and is_project(real)
                and not (is_environment or may_be_secret(link))
                and len(found) < DIRECTORIES_MAX
            ):
                found[real] = real
            # Hosts follow a link by its text, which may pass through further links.
            target = os.path.normpath(os.path.join(directory, os.readlink(link)))
            if real in found and is_text(target) and os.path.realpath(target) == real:
                found.setdefault(target, real)
    return found


def may_be_secret(link: str) -> bool:
    """Return whether a link leads to or through a hidden entry of the home directory, or to a file like `.env`."""
    home = os.path.expanduser("~")
    targets = os.path.normpath(os.path.join(os.path.dirname(link), os.readlink(link))), os.path.realpath(link)
    if any(target.startswith((f"{home}/.", f"{os.path.realpath(home)}/.")) for target in targets):
        return True
    return any(map(is_secret, targets))


def is_secret(path: str) -> bool:
    """Return whether a path has a name like `.env`."""
    from fnmatch import fnmatchcase

    return any(fnmatchcase(os.path.basename(path), pattern) for pattern in SECRETS)


def _links_in(directory: str) -> list[str]:
    """Return the links at the top of a directory that hosts see."""
    with contextlib.suppress(OSError, ConfigError), os.scandir(directory) as entries:
        if links := sorted(entry.path for entry in entries if entry.is_symlink()):
            rules = rules_of(directory, named=())
            return [link for link in links if not rules.matches(link[1:], is_directory=os.path.isdir(link))]
    return []


def is_project(path: str) -> bool:
    """Return whether a directory may be shared without being named."""
    try:
        path, real = _resolve("", path)
        status = os.stat(real)
    except ConfigError, OSError:
        return False
    if status.st_mode & stat.S_IWOTH or real in _SYSTEM or any(is_below(real, top) for top in _SYSTEM_TREES):
        return False
    if f"{real}/".startswith(_system.KERNEL_DIRECTORIES):
        return False
    if is_below(real, "/usr") and not any(is_below(real, top) for top in ("/usr/src", "/usr/local/src")):
        return False
    if any(is_below(real, f"{os.path.realpath(sys.prefix)}/{name}") for name in ("bin", "lib")):
        return False
    homes = [os.path.realpath(home) for home in _homes(status) if home != os.sep]
    return not any(real.startswith(f"{home}/.") for home in homes)


def rules_of(top: str, named: Sequence[str]) -> "Exclusions":
    """Return what decides which absolute paths, without their first separator, a shared directory hides."""
    from zmesh._options.ignore_files import Exclusions, literal_pattern

    defaults = []
    if not any(is_below(top, path) for path in named):
        inside = [literal_pattern(path[1:]) for path in named if is_below(path, top)]
        defaults += [f"{literal_pattern(top[1:])}/**/{name}" for name in SECRETS]
        defaults += [f"!{pattern}{end}" for pattern in inside for end in ("", "/**")]
    return Exclusions(os.sep, defaults, gitignore=False, ignore_case=_ignores_case(top))


def _ignores_case(path: str) -> bool:
    from zmesh._system import exports

    parent, name = os.path.split(path)
    with contextlib.suppress(OSError):
        if name != name.swapcase() and os.path.samefile(path, os.path.join(parent, name.swapcase())):
            return True
    return exports.is_macos()


def _refuse_hidden(setting: str, paths: Iterable[str], tops: Sequence[str]) -> None:
    """A directory inside another shared one follows that one's ignore files."""
    from zmesh._options.ignore_files import IGNORE_FILES

    for path, top in itertools.product(paths, tops):
        names = os.path.relpath(path, top).split(os.sep) if path != top and is_below(path, top) else []
        for folder in itertools.islice(itertools.accumulate(names, os.path.join, initial=top), 1, None):
            if rules_of(top, [top]).matches(folder[1:], is_directory=True):
                raise ConfigError(
                    f"{setting} names {path}, but {IGNORE_FILES[0]} hides {folder} from the hosts. Remove it there"
                )


def platform() -> str:
    """Return a text that is equal on machines that can run the same programs."""
    return f"{sys.platform} {os.uname().machine}"


def _resolve(setting: str, given: str) -> tuple[str, str]:
    """Return the absolute path and the real path of a directory."""
    try:
        real = os.path.realpath(os.path.expanduser(given), strict=True)
        path, status = os.path.abspath(os.path.expanduser(given)), os.stat(given and f"{real}/.")
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", error)
        raise ConfigError(f"{setting} names {given!r}, which is not a usable directory: {reason}") from None
    if not is_text(path + real):
        raise ConfigError(f"{setting} names {given!a}, whose path is not valid UTF-8: share the directory above it")
    if real in ("/home", "/Users") or any(_holds(status, home) for home in _homes(status)):
        raise ConfigError(
            f"{setting} names {real}, but a home directory and those above it are never shared, because they hold "
            "keys and passwords. Name the directories that tasks need, such as ~/work"
        )
    return path if os.path.realpath(path) == real else real, real


def _homes(status: os.stat_result) -> set[str]:
    """Return the root, and the home directories of this user and of a file's owner."""
    import pwd

    homes = {os.sep, os.path.expanduser("~")}
    for user in {os.getuid(), status.st_uid}:
        with contextlib.suppress(KeyError):
            homes.add(pwd.getpwuid(user).pw_dir)
    return homes


def _holds(directory: os.stat_result, path: str) -> bool:
    """Return whether a directory is `path` or above it. Names would not tell on a file system that ignores case."""
    ancestors = fence.ancestors(os.path.realpath(path))
    return any(os.path.exists(ancestor) and os.path.samestat(directory, os.stat(ancestor)) for ancestor in ancestors)


def environment_paths(prefix: str, in_use: Sequence[str]) -> list[str]:
    """Return the directory of a Python environment, or only its own parts if it contains a path that is in use."""
    is_mixed = any(is_below(path, prefix) for path in in_use)
    return [os.path.join(prefix, name) for name in ("bin", "lib")] if is_mixed else [prefix]


def cache_directory(root: str) -> str:
    """Return a directory that only this account can use, or "". Eviction leaves alone what is in `unlocked`."""
    paths = root, f"{root}/unlocked", f"{root}/unlocked/shared-blocks"
    try:
        for path, forbidden in zip(paths, (0o022, 0o022, 0o077), strict=True):
            os.makedirs(path, 0o700, exist_ok=True)
            status = os.lstat(path)
            if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.getuid() or status.st_mode & forbidden:
                return ""
    except OSError:
        return ""
    return paths[-1]


def is_placeholder(path: str) -> bool:
    """Return whether a directory or file of this host exists only to be mounted on."""
    with contextlib.suppress(OSError):
        if (status := os.lstat(path)).st_mode == stat.S_IFREG | FILE_PLACEHOLDER_MODE:
            return not status.st_size
        return status.st_mode & 0o1777 == PLACEHOLDER_MODE and not os.listdir(path)
    return False


def is_below(path: str, top: str) -> bool:
    """Return whether an absolute path is `top` or is inside it."""
    return f"{path}/".startswith(f"{top}/")


def outermost(paths: Sequence[str]) -> list[str]:
    """Return the paths that are not inside another."""
    return [path for path in dict.fromkeys(paths) if not any(path.startswith(f"{other}/") for other in paths)]


def _stamp(path: str) -> tuple[int, int, bool]:
    before, after = stamps.read(path), stamps.stamp(path)
    return *after[1:], before != after or os.access(path, os.W_OK)
