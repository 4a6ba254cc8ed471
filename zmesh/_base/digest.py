"""`blake2b` without importing hashlib, which loads OpenSSL and would add a tenth to the time to the first result."""

from _blake2 import blake2b as blake2b
