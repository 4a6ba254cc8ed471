"""Decodes files of settings, which must be in UTF-8."""

import os

from zmesh.exceptions import ConfigError


def decode_settings(data: bytes, name: str) -> str:
    r"""Return the text of a file, without a byte order mark and with `\n` for every line end.

    Raises:
        ConfigError: It is not in UTF-8. Zero bytes count as invalid, because ASCII in UTF-16 would otherwise pass.
    """
    try:
        text = data.replace(b"\0", b"\xff").decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise ConfigError(f"{name}, line {line}: the text is not valid UTF-8; save the file as UTF-8") from None
    return text.replace("\ufeff", "").replace("\r\n", "\n").replace("\r", "\n")


def read_settings(path: str | os.PathLike[str]) -> str:
    """Read a file of settings; see `decode_settings`."""
    with open(path, "rb") as file:
        return decode_settings(file.read(), os.fspath(path))
