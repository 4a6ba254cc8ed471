"""A checksum by which running processes notice that a buffer has changed. It is not stored, and resists no attacker."""

import zlib

GMAC_BYTES_MIN = 4 << 20  # for less, importing `cryptography` takes longer than it saves
PIECE_BYTES = 64 << 20  # AESGCM takes less than 2 GiB at once


def checksum_of(data: bytes | memoryview, previous: int = 0) -> int:
    """Return 32 bits that depend on these bytes and on the checksum of earlier ones.

    A large buffer is first reduced with GMAC, which is about five times as fast as zlib's CRC.
    """
    if len(data) < GMAC_BYTES_MIN:
        return zlib.crc32(data, previous)
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    cipher, view = AESGCM(bytes(16)), memoryview(data)
    for start in range(0, len(view), PIECE_BYTES):
        previous = zlib.crc32(cipher.encrypt(bytes(12), b"", view[start : start + PIECE_BYTES]), previous)
    return previous
