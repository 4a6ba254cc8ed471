"""Divides a host's paths into its own, the shared and the fenced ones. The namespace and the guard both follow this."""

import enum
import importlib.util
import os
import sys
from collections.abc import Iterable, Iterator, Sequence

from zmesh._options import variables
from zmesh._runtime.share.fence import Fence, ancestors
from zmesh._runtime.share.settings import Share, environment_paths, is_below, is_placeholder

_BESIDE_COMMANDS = ("lib", "lib64", "libexec", "share")  # what the commands in a `bin` need


class Zone(enum.IntEnum):
    """Whose files are meant by a path."""

    OWN = enum.auto()
    SHARED = enum.auto()
    FENCED = enum.auto()


class Table:
    """The zone of each directory that has one. The innermost one around a path decides.

    Args:
        homes: The home directories of the program's user and of this host.
    """

    def __init__(self, zones: dict[str, Zone], homes: Sequence[str]) -> None:
        self.zones = zones
        self._all_homes = homes

    def find(self, path: str) -> tuple[Zone, str]:
        """Return the zone of a normalized absolute path, and the directory that decides it, or ""."""
        below = ""
        for above in ancestors(path):
            if (zone := self.zones.get(above)) is not None:
                return (Zone.OWN, below) if zone == Zone.FENCED and self.is_hidden(below) else (zone, above)
            below = above
        return Zone.OWN, ""

    def hidden_spellings(self, path: str) -> list[str]:
        """Return the paths that would mean this host's own files in place of a hidden entry of the user's home.

        There are none if the entry is shared, is declared to be each host's own, or holds something of that kind.
        """
        if not is_below(path, home := self._all_homes[0]):
            return []
        spellings = [other + path[len(home) :] for other in dict.fromkeys(self._all_homes)]
        for spelling in spellings:
            _, decisive = self.find(spelling)
            if decisive in self.zones or not decisive or any(is_below(other, spelling) for other in self.zones):
                return []
        return spellings

    def is_hidden(self, path: str) -> bool:
        """Return whether a path is a hidden entry of the home directory, which means this host's."""
        directory, name = os.path.split(path)
        return name.startswith(".") and directory in self._all_homes


class Zones(Table):
    """The zones of one program on this host.

    Args:
        lacking: The shared directories that this host does not really have.
        directories: Those that zmesh itself uses on this host.

    Attributes:
        homes: The spellings of this host's home directory. Its visible part stands for that of the program's user.
        own: The directories that stay this host's even inside a shared one, each with the one that is meant.
    """

    def __init__(self, share: Share, lacking: Sequence[str], directories: Iterable[str]) -> None:
        from zmesh._system import mounts

        self.fence = fence = Fence(*share.fence) if share.fence else Fence({}, "", (), (), {}, (), "")
        home = os.path.abspath(os.path.expanduser("~"))
        spellings = dict.fromkeys([home, os.path.realpath(home)]) if fence.home in fence.tops else {}
        self.homes = [path for path in spellings if path != os.sep and os.path.isdir(path) and not share.contains(path)]
        shared = [*share.roots, *share.aliases]
        installed = [*own_paths([*shared, home]), *filter(os.path.isdir, share.installed), *directories]
        self.own = {spelling: path for path in installed for spelling in (path, os.path.realpath(path))}
        for path in fence.per_host:
            self.own |= dict.fromkeys(self.spellings(path), self.spellings(path)[-1])
        sources = mounts.network_mounts() if fence.network else {}
        same = [point for point, source in fence.network.items() if sources.get(point) == source]
        kept = [path for path in _environment(home) if not share.contains(path)]
        super().__init__(dict.fromkeys([*self.own, *same, *kept], Zone.OWN), [fence.home, *self.homes])
        self._mark_shared(share, lacking)
        self._mark_fenced(exempt={*same, *fence.per_host, *shared})

    def _mark_shared(self, share: Share, lacking: Sequence[str]) -> None:
        for path in (*share.roots, *share.aliases):
            real = share.aliases.get(path, path)
            is_here = not any(is_below(real, root) for root in lacking) and os.path.exists(path)
            self.zones |= dict.fromkeys(self.spellings(path), Zone.SHARED)
            self.zones[path] = Zone.OWN if is_here else Zone.SHARED

    def _mark_fenced(self, exempt: set[str]) -> None:
        for top in *self.fence.tops, *self.homes:
            if exempt.isdisjoint(ancestors(top)) and exempt.isdisjoint(ancestors(self.original(top))):
                self.zones.setdefault(top, Zone.FENCED)

    def summary(self) -> tuple[dict[str, Zone], Sequence[str]]:
        """Return the arguments of a Table with the same answers for the fenced and temporary directories."""
        covers = {*self.fence.temporary, *(path for path, zone in self.zones.items() if zone is Zone.FENCED)}
        return {path: zone for path, zone in self.zones.items() if covers & {*ancestors(path)}}, self._all_homes

    def original(self, path: str) -> str:
        """Return the path on the program's machine for which one of this host stands."""
        home = next((home for home in self.homes if is_below(path, home)), None)
        return path if home is None or is_below(path, self.fence.home) else self.fence.home + path[len(home) :]

    def spellings(self, path: str) -> list[str]:
        """Return a path of the program's machine, and then those in this host's home that stand for it."""
        if not is_below(path, self.fence.home):
            return [path]
        return [path, *(home + path[len(self.fence.home) :] for home in self.homes)]

    def takes(self, path: str, *, is_new: bool) -> bool:
        """Return whether one of the user's temporary files is fenced here. Only a new one displaces this host's."""
        if self.find(path)[1] or any(is_below(other, path) for other in self.zones):
            return False
        return is_new or not os.path.lexists(path) or is_placeholder(path)


def own_paths(in_use: list[str]) -> Iterator[str]:
    """Yield the directories from which this host's workers run."""
    for prefix in (sys.prefix, sys.base_prefix):
        yield from environment_paths(prefix, in_use)
    yield from (path for path in sys.path if path.endswith(("site-packages", "dist-packages")))
    for spec in filter(None, map(importlib.util.find_spec, ("zmesh", "zmesh_cli"))):
        yield from spec.submodule_search_locations or ()


def _environment(home: str) -> Iterator[str]:
    """Yield the paths on the node's import path and in those of its variables that programs do not replace."""
    portable = {*variables.portable(os.environ), "PWD", "OLDPWD"}
    values = [value for name, value in os.environ.items() if name not in portable and not name.startswith("ZMESH_")]
    finders = [module for name, module in sys.modules.copy().items() if name.startswith("__editable__")]
    values += [path for module in finders for path in getattr(module, "MAPPING", {}).values()]  # of setuptools
    prefixes = [os.path.dirname(path) for path in os.get_exec_path() if path.endswith("/bin")]
    values += filter(os.path.isdir, (f"{prefix}/{name}" for prefix in prefixes for name in _BESIDE_COMMANDS))
    holding_home = {*ancestors(home), *ancestors(os.path.realpath(home))}
    for path in {*sys.path, *os.pathsep.join(values).split(os.pathsep)}:
        if path.startswith("/") and not path.startswith("//"):
            yield from {os.path.normpath(path), os.path.realpath(path)} - holding_home
