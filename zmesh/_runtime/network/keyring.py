"""The keys of a mesh on disk. Anyone who has a key can run arbitrary code on every node of the mesh.

    $XDG_CONFIG_HOME/zmesh/<mesh>/keyring.json, or ~/.config/...     mode 0600, in a directory with mode 0700

Each key is a secret of 32 bytes. A keyring holds up to KEYS_MAX keys. A node uses the newest key that all members have,
but accepts any key in its keyring, so that keys can be rotated one node at a time. CURVE keys and other secrets are
derived from these keys with HKDF-SHA256. A file that is damaged, or that other users can read, is refused. Secrets pass
through files and pipes, never through argv, the environment or logs.

Source: HKDF, RFC 5869.
"""

import base64
import contextlib
import datetime
import errno
import hashlib
import hmac
import json
import os
import re
import secrets
import shlex
import stat
from typing import Any

from zmesh._base.dataclass import dataclass, field
from zmesh._base.formats import check_format
from zmesh._runtime.host.processes import absolute_path
from zmesh.exceptions import ConfigError

SECRET_BYTES = 32
CLUSTER_BYTES = 8
KEYS_MAX = 3
FILE_BYTES_MAX = 64 * 1024

FORMAT = 1  # format version of the keyring file and of the exported text

_TEXT = f"zmesh-key-{FORMAT}:"
_CHECKSUM_BYTES = 4


class Secret:
    """Bytes that never appear in a repr, a pickle or a traceback."""

    __slots__ = ("_value",)
    # Secrets are unhashable, because looking one up in a dict or set would not take constant time.
    __hash__ = None  # type: ignore[assignment]

    def __init__(self, value: bytes) -> None:
        self._value = value

    def reveal(self) -> bytes:
        """Return the secret as plain bytes."""
        return self._value

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Secret) and hmac.compare_digest(self._value, other._value)

    def __repr__(self) -> str:
        return "<secret>"

    def __reduce__(self) -> Any:
        raise TypeError("a secret cannot be pickled")


def hkdf(secret: bytes, info: bytes, nbytes: int, salt: bytes = b"") -> bytes:
    """Derive `nbytes` bytes from a secret. `info` identifies their purpose. Source: RFC 5869, 2.2 and 2.3."""
    pseudo_random = hmac.digest(salt or bytes(32), secret, "sha256")
    block, output, count = b"", b"", 1
    while len(output) < nbytes:
        block = hmac.digest(pseudo_random, block + info + bytes([count]), "sha256")
        output += block
        count += 1
    return output[:nbytes]


@dataclass(slots=True, frozen=True)
class Key:
    """A mesh's shared secret key. `created` is its creation time in ISO 8601 format."""

    secret: Secret
    created: str

    @property
    def id(self) -> str:
        """The key's public identifier, from which the secret cannot be computed."""
        return hkdf(self.secret.reveal(), b"zmesh key id", 4).hex()

    @property
    def server_secret(self) -> Secret:
        """The CURVE secret key that all nodes use for listening sockets."""
        return self.derive("curve server", 32)

    @property
    def client_secret(self) -> Secret:
        """The CURVE secret key that all peers use for outgoing connections."""
        return self.derive("curve client", 32)

    def derive(self, label: str, nbytes: int) -> Secret:
        """Derive a secret of `nbytes` bytes from this key. Each label yields an independent secret."""
        return Secret(hkdf(self.secret.reveal(), b"zmesh " + label.encode(), nbytes))

    @classmethod
    def new(cls) -> "Key":
        """Create a new key."""
        now = datetime.datetime.now(datetime.UTC).isoformat(timespec="microseconds")
        return cls(Secret(secrets.token_bytes(SECRET_BYTES)), now)


def _check_format(version: Any, source: str) -> None:
    """Raise ConfigError for a newer format, and ValueError for a value that is not a format version."""
    if type(version) is not int or version < 1:
        raise ValueError(version)
    check_format(version, FORMAT, source)


def keyring_path(mesh: str = "default", key_file: str | None = None) -> str:
    """Return the path of the keyring of a mesh.

    Raises:
        ConfigError: `key_file` is not given, and the user has no home directory.
    """
    if key_file:
        return absolute_path(os.path.expanduser(key_file))
    config = os.environ.get("XDG_CONFIG_HOME") or os.path.join(os.path.expanduser("~"), ".config")
    if not os.environ.get("XDG_CONFIG_HOME") and config.startswith("~"):
        raise ConfigError(
            "this user has no home directory for the key: set HOME or XDG_CONFIG_HOME, or pass --key-file"
        )
    return absolute_path(os.path.join(config, "zmesh", mesh, "keyring.json"))


def _make_private(directory: str) -> None:
    """Create a directory and its parents, each with mode 0700."""
    if not os.path.isdir(directory):
        _make_private(os.path.dirname(directory))
        with contextlib.suppress(FileExistsError):
            os.mkdir(directory, 0o700)


def _check_directories(path: str) -> None:
    """Check that other users cannot replace a key file.

    Group-writable directories are allowed, because many systems give each user a private group.

    Raises:
        ConfigError: a directory above the file is world-writable and has no sticky bit.
    """
    directory = os.path.dirname(os.path.realpath(path))
    while True:
        if os.stat(directory).st_mode & (stat.S_IWOTH | stat.S_ISVTX) == stat.S_IWOTH:
            raise ConfigError(
                f"other users could replace the key file {path}, as they can write to {directory}: run chmod o-w "
                f"{directory}"
            )
        if directory == "/":
            return
        directory = os.path.dirname(directory)


@dataclass(slots=True, frozen=True)
class Keyring:
    """The keys of one mesh, newest first. `cluster` is the mesh's ID, which key rotation does not change."""

    path: str
    cluster: bytes
    keys: tuple[Key, ...] = field(repr=False)

    # Files.

    @classmethod
    def load(cls, path: str) -> "Keyring":
        """Read a keyring.

        Raises:
            ConfigError: the file does not exist or is damaged, or other users can read or replace it.
        """
        try:
            fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC | os.O_NONBLOCK)
        except FileNotFoundError:
            flag = f" --key-file {shlex.quote(path)}"
            with contextlib.suppress(ConfigError):
                flag = "" if path == keyring_path() else flag
            advice = (
                f"`zmesh key create{flag}` creates one, and `zmesh key import{flag}` imports the key of another host"
            )
            raise ConfigError(f"there is no key for a mesh at {path}: {advice}") from None
        except OSError as error:
            link = "it is a symbolic link. Use the path of the file itself"
            reason = link if error.errno == errno.ELOOP else error.strerror
            raise ConfigError(f"the key file {path} cannot be opened: {reason}") from None
        try:
            status = os.fstat(fd)
            if not stat.S_ISREG(status.st_mode) or status.st_uid != os.getuid():
                raise ConfigError(f"the key file {path} must be a regular file that belongs to you")
            if status.st_mode & 0o077:
                mode = f"mode {status.st_mode & 0o777:04o}"
                raise ConfigError(f"other users can read the key file {path} ({mode}): run chmod 600 {path}")
            data = os.read(fd, FILE_BYTES_MAX)
        finally:
            os.close(fd)
        _check_directories(path)
        return cls._parse(path, data)

    @classmethod
    def _parse(cls, path: str, data: bytes) -> "Keyring":
        try:
            content = json.loads(data.decode("utf-8-sig"))
            _check_format(content["version"], path)
            cluster = bytes.fromhex(content["cluster"])
            keys = tuple(
                Key(Secret(bytes.fromhex(entry["secret"])), str(entry["created"])) for entry in content["keys"]
            )
        except ConfigError:
            raise
        except ValueError, KeyError, TypeError, RecursionError:
            text = (
                f"{path} is damaged or not a keyring of zmesh: import the key again with `zmesh key import --force`, "
                "or remove the file and create a new key"
            )
            raise ConfigError(text) from None
        return cls(path, cluster, keys)._checked()

    def _checked(self) -> "Keyring":
        """Validate this keyring and return it. Raise ConfigError if it is invalid."""
        if len(self.cluster) != CLUSTER_BYTES or not 1 <= len(self.keys) <= KEYS_MAX:
            raise ConfigError(f"{self.path} must have the ID of a mesh and 1 to {KEYS_MAX} keys: import the key again")
        if any(len(key.secret.reveal()) != SECRET_BYTES for key in self.keys):
            raise ConfigError(f"{self.path} has a key that is not {SECRET_BYTES} bytes long: import the key again")
        if len({key.id for key in self.keys}) != len(self.keys):
            raise ConfigError(f"{self.path} has the same key twice: import the key again")
        return self

    @classmethod
    def create(cls, path: str) -> "Keyring":
        """Create the keyring of a new mesh.

        Raises:
            ConfigError: the file already exists, or cannot be written.
        """
        ring = cls._new(path)
        ring._write(path, replace=False)
        return ring

    @classmethod
    def _new(cls, path: str) -> "Keyring":
        return cls(path, secrets.token_bytes(CLUSTER_BYTES), (Key.new(),))

    @classmethod
    def load_or_create(cls, path: str) -> "Keyring":
        """Read the keyring, or create it if its directory does not exist. Concurrent callers get the same key.

        Raises:
            ConfigError: the directory exists without the file. No key is created then, because a new key would start a
                separate mesh.
        """
        directory, name = os.path.split(path)
        if not os.path.lexists(directory):
            staging = f"{directory}.{secrets.token_hex(4)}"
            cls._new(path)._write(os.path.join(staging, name), replace=False)
            try:
                os.rename(staging, directory)  # atomic, so no other process sees the directory without the key
            except OSError:  # another process has created the directory first
                import shutil

                shutil.rmtree(staging)
        elif not os.path.lexists(path):
            remedy = "copy it from another host with `zmesh key import`, or create a new mesh with `zmesh key create`"
            raise ConfigError(f"the key of your mesh is missing in {directory}: {remedy}")
        return cls.load(path)

    def save(self) -> None:
        """Write the file atomically."""
        self._write(self.path, replace=True)

    def _write(self, path: str, *, replace: bool) -> None:
        try:
            self._write_file(path, replace=replace)
        except OSError as error:
            text = f"cannot write the key to {self.path}: {error.strerror}. Choose another file with --key-file"
            raise ConfigError(f"{text}, or set HOME or XDG_CONFIG_HOME") from None

    def _write_file(self, path: str, *, replace: bool) -> None:
        directory = os.path.dirname(path)
        _make_private(directory)
        keys = [{"id": key.id, "secret": key.secret.reveal().hex(), "created": key.created} for key in self.keys]
        content = json.dumps({"version": FORMAT, "cluster": self.cluster.hex(), "keys": keys}, indent=1)
        temporary = os.path.join(directory, f".{os.path.basename(path)}.{secrets.token_hex(4)}")
        fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
        try:
            with os.fdopen(fd, "w") as file:
                file.write(content)
                file.flush()
                os.fsync(fd)
            if replace:
                os.rename(temporary, path)
            else:
                os.link(temporary, path)
        except FileExistsError:
            raise ConfigError(
                f"a key already exists at {self.path}: to replace it in the whole mesh, use `zmesh key rotate`"
            ) from None
        finally:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(temporary)
        parent = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            os.fsync(parent)
        finally:
            os.close(parent)

    # Key rotation.

    def rotated(self) -> "Keyring":
        """Return a copy of this keyring with a new key at the front.

        The oldest key is dropped if the copy would have more than KEYS_MAX keys.
        """
        return Keyring(self.path, self.cluster, (Key.new(), *self.keys)[:KEYS_MAX])

    def finished(self) -> "Keyring":
        """Return a keyring that contains only the newest key. Peers that lack this key can then no longer connect."""
        return Keyring(self.path, self.cluster, self.keys[:1])

    def merged(self, other: "Keyring") -> "Keyring":
        """Return a keyring with the newest KEYS_MAX keys of this keyring and `other`, newest first.

        Raises:
            ConfigError: `other` belongs to another mesh.
        """
        if other.cluster != self.cluster:
            text = f"{self.path} has the key of another mesh ({self.cluster.hex()}, not {other.cluster.hex()})"
            raise ConfigError(f"{text}: `zmesh key export | ssh HOST zmesh key import --force` replaces it")
        known = {key.id: key for key in (*self.keys, *other.keys)}
        newest = sorted(known.values(), key=lambda key: key.created, reverse=True)
        return Keyring(self.path, self.cluster, tuple(newest[:KEYS_MAX]))

    # Export and import.

    def export(self) -> str:
        """Return the keys as one line of text that another host can import."""
        keys = [[key.secret.reveal().hex(), key.created] for key in self.keys]
        data = json.dumps([self.cluster.hex(), keys], separators=(",", ":")).encode()
        return _TEXT + base64.urlsafe_b64encode(data + hashlib.sha256(data).digest()[:_CHECKSUM_BYTES]).decode()

    @classmethod
    def from_text(cls, path: str, text: str) -> "Keyring":
        """Parse a keyring from the text that `export` returns.

        Raises:
            ConfigError: the text was not produced by `export`, or is incomplete.
        """
        # Remove the whitespace and quotes that mail and chat programs add to pasted text.
        text = re.sub(r"[\s\ufeff\u200b]", "", text).strip("\"'`")
        if versioned := re.match(r"zmesh-key-([1-9][0-9]{0,5}):", text):
            _check_format(int(versioned[1]), "this key")
        try:
            prefix, encoded = text[: len(_TEXT)], text[len(_TEXT) :]
            raw = base64.b64decode(encoded, altchars=b"-_", validate=True)
            data, checksum = raw[:-_CHECKSUM_BYTES], raw[-_CHECKSUM_BYTES:]
            if prefix != _TEXT or hashlib.sha256(data).digest()[:_CHECKSUM_BYTES] != checksum:
                raise ValueError
            cluster, keys = json.loads(data)
            imported = tuple(Key(Secret(bytes.fromhex(secret)), str(created)) for secret, created in keys)
            return cls(path, bytes.fromhex(cluster), imported)._checked()
        except ValueError, TypeError, RecursionError:
            text = f"this is not a key: a key is one line that begins with {_TEXT}, as `zmesh key export` prints it"
            raise ConfigError(text) from None
