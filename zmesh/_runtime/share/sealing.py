"""Names and encrypts the blocks that hosts cache.

A block's key is a keyed hash of its contents, which only the export computes. It gives the key to a host that may read
the block, and the host keeps it in memory only. The name is a hash of the key. So a cached block cannot be out of date,
whatever the file system does with its timestamps, and it is unreadable once the program has ended. A key encrypts only
one message, so the nonce is constant.

Source: convergent encryption, Douceur et al., ICDCS 2002.
"""

from zmesh._base.digest import blake2b

KEY_BYTES = 16
_NONCE = bytes(12)
_GMAC_BYTES_MIN = 64 << 10


def key_of(secret: bytes, data: bytes | memoryview) -> bytes:
    """Return the key of a block.

    A large one is first reduced with GMAC, which is ten times as fast. Its tag never leaves this function, so it serves
    as a universal hash, and the constant nonce reveals nothing.
    """
    from hashlib import sha256  # with the instructions of most CPUs, it is faster than BLAKE2

    digest = sha256(secret)
    if len(data) >= _GMAC_BYTES_MIN:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        digest.update(b"\1" + AESGCM(digest.digest()).encrypt(_NONCE, b"", data))
    else:
        digest.update(b"\0" + data)
    return digest.digest()[:KEY_BYTES]


def name_of(key: bytes) -> bytes:
    """Return the name under which all hosts cache a block."""
    return blake2b(key, digest_size=KEY_BYTES).digest()


def seal(key: bytes, data: bytes) -> bytes:
    """Encrypt a block."""
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    return AESGCM(key).encrypt(_NONCE, data, None)


def scramble(key: bytes, offset: int, data: bytes) -> bytes:
    """Encrypt or decrypt a part of a file whose key never leaves this process. The offset is a multiple of 16."""
    from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

    return Cipher(algorithms.AES(key), modes.CTR((offset // 16).to_bytes(16))).encryptor().update(data)


def unseal(key: bytes, sealed: bytes | None) -> bytes | None:
    """Decrypt a block. Return None if it is missing or damaged."""
    if sealed is None:
        return None
    from cryptography.exceptions import InvalidTag
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    try:
        return AESGCM(key).decrypt(_NONCE, sealed, None)
    except InvalidTag:
        return None
