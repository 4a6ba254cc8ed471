"""Derives the cache key of a call from the digests of its function and arguments.

Each worker has its own global random generators, so their state is not part of a key. Earlier releases included it, and
got cache hits if the program set a seed. A value that uses such a generator therefore has a second digest that includes
the state, and a call has a second key under which those results are still found.
"""

from zmesh._base.digest import blake2b

_SEPARATOR = "\0"  # in no digest, and in no repr


def join_digests(current: str, former: str) -> str:
    """Combine the two digests of a value into one string."""
    return f"{current}{_SEPARATOR}{former}"


def split_digests(text: str) -> tuple[str, str]:
    """Return the (current, former) digests of a value. For most values they are the same."""
    current, _, former = text.partition(_SEPARATOR)
    return current, former or current


def keys_of(digests: dict[str, str]) -> tuple[str, str]:
    """Return the (current, former) keys of a call, from {name: digest}."""
    if not any(_SEPARATOR in text for text in digests.values()):
        key = _key(digests)
        return key, key
    pairs = {name: split_digests(text) for name, text in digests.items()}
    return _key({name: pair[0] for name, pair in pairs.items()}), _key({name: pair[1] for name, pair in pairs.items()})


def _key(digests: dict[str, str]) -> str:
    text = "\n".join(sorted(f"{name} {digest}" for name, digest in digests.items()))
    name = blake2b(text.encode(), digest_size=16).hexdigest()
    return f"{name[:2]}/{name[2:]}"
