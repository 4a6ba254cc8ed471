"""Manage the mesh key: the Python API behind `zmesh key`. All functions can be called from any thread.

Anyone who has the key can run arbitrary code on every node of the mesh. Treat it like a password.
"""

import os
from typing import TYPE_CHECKING

from zmesh._base.dataclass import dataclass
from zmesh.exceptions import ConfigError

if TYPE_CHECKING:
    from zmesh._runtime.network.keyring import Keyring


@dataclass(slots=True, frozen=True)
class KeyFile:
    """A keyring file.

    Attributes:
        path: The path of the file.
        ids: The public IDs of its keys, newest first.
    """

    path: str
    ids: tuple[str, ...]


def path(key_file: str | None = None) -> str:
    """Return the path of the keyring: `key_file` if it is given, otherwise this user's default keyring."""
    from zmesh._runtime.network import keyring

    return keyring.keyring_path("default", key_file)


def create(key_file: str | None = None) -> KeyFile:
    """Create the key for a new mesh.

    Args:
        key_file: The path of the keyring. Defaults to this user's keyring.

    Raises:
        ConfigError: The file already exists.
    """
    from zmesh._runtime.network.keyring import Keyring

    return _describe(Keyring.create(path(key_file)))


def export(key_file: str | None = None, *, make: bool = False) -> str:
    """Return the key as one line of text, for `import_text` on another host.

    Args:
        key_file: The path of the keyring. Defaults to this user's keyring.
        make: Create a key for a new mesh if the default keyring does not exist. Ignored if `key_file` is given.

    Raises:
        ConfigError: There is no key, or its file is readable by other users.
    """
    from zmesh._runtime.network.keyring import Keyring

    where = path(key_file)
    return (Keyring.load_or_create(where) if make and key_file is None else Keyring.load(where)).export()


def import_text(text: str, key_file: str | None = None, *, force: bool = False) -> KeyFile:
    """Save a key that was exported on another host. An existing keyring of the same mesh is updated.

    Args:
        text: The string returned by `export`.
        key_file: The path of the keyring. Defaults to this user's keyring.
        force: Overwrite the keyring even if it belongs to another mesh.

    Raises:
        ConfigError: `text` is not a key, or the keyring belongs to another mesh and `force` is False.
    """
    from zmesh._runtime.network.keyring import Keyring

    where = path(key_file)
    given = Keyring.from_text(where, text)
    if os.path.lexists(where) and not force:
        given = Keyring.load(where).merged(given)
    given.save()
    return _describe(given)


def rotate(key_file: str | None = None, *, finish: bool = False) -> KeyFile:
    """Create a new key while still accepting the old ones, or finish such a rotation.

    Args:
        key_file: The path of the keyring. Defaults to this user's keyring.
        finish: Instead of creating a key, stop accepting all but the newest one.

    Raises:
        ConfigError: There is no key.
    """
    from zmesh._runtime.network.keyring import Keyring

    ring = Keyring.load(path(key_file))
    changed = ring.finished() if finish else ring.rotated()
    changed.save()
    return _describe(changed)


def write_private(target: str, text: str) -> None:
    """Write a line of text to a new file that only this user can read.

    Raises:
        ConfigError: The file already exists or cannot be written.
    """
    try:
        fd = os.open(target, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW, 0o600)
    except OSError as error:
        raise ConfigError(f"cannot write the key to {target}: {error.strerror}") from None
    with os.fdopen(fd, "w") as file:
        file.write(text + "\n")


def _describe(ring: "Keyring") -> KeyFile:
    return KeyFile(ring.path, tuple(key.id for key in ring.keys))
