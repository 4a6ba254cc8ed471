"""Rendezvous hashing: each key defines an ordering of the candidates, and every process computes the same ordering.

Source: Thaler and Ravishankar, IEEE/ACM ToN 1998. Adding or removing one of n candidates moves 1/n of the keys.
"""

_MASK = (1 << 64) - 1


def hash64(data: bytes, start: int = 0xCBF29CE484222325) -> int:
    """Return a 64-bit hash of `data`, seeded with `start`. Uses FNV-1a, followed by the finalizer of splitmix64."""
    value = start
    for byte in data:
        value = ((value ^ byte) * 0x100000001B3) & _MASK
    value = ((value ^ (value >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
    value = ((value ^ (value >> 27)) * 0x94D049BB133111EB) & _MASK
    return value ^ (value >> 31)
