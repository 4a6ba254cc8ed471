"""What a driver tells workers about its directory, apart from the files themselves."""

import json
import zlib
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from zmesh._base.stamps import Stamp, is_shared, is_unchanged


class Layout(NamedTuple):
    """Accompanies the package of a program's directory."""

    revision: int = 0  # increases whenever the driver sends other contents
    stamps: Mapping[str, Stamp] = {}  # of the directory and the driver's working directory, by path
    directories: Sequence[str] = ()  # those without files
    omitted: Mapping[str, str] | None = None  # see `selection.Selection`
    incomplete: Sequence[str] = ()  # see `selection.Selection`
    modified_ns: Mapping[str, int] = {}  # of the files
    links: Mapping[str, str] = {}  # the targets of relative links within the directory, which a package has followed

    def is_shared(self, directory: str) -> bool:
        """Return whether a directory of this host is the driver's directory at the same path."""
        return directory in self.stamps and is_shared(self.stamps[directory])

    def is_unchanged(self, directory: str) -> bool:
        """Return whether a directory still has the driver's stamp, which leaves no doubt that it is shared."""
        return directory in self.stamps and is_unchanged(self.stamps[directory])


def encode(layout: Layout) -> bytes:
    """Return a layout as the value of a task option."""
    return zlib.compress(json.dumps(layout).encode())


def decode(data: bytes) -> Layout:
    """Undo `encode`."""
    return Layout(*json.loads(zlib.decompress(data)))
