"""Reseeds random number generators in forked workers, which would otherwise all produce the same numbers."""

import contextlib
import gc
import os
import random
import sys
from collections.abc import Iterator
from types import FrameType
from typing import Any

from zmesh._base.user_modules import is_installed

# These modules generate a random ID when they are imported, so all workers forked afterwards share that ID. This is
# harmless, because the ID only labels logs or telemetry, or in torch is the name of an attribute. The key of
# `multiprocess` is meant to be inherited, like that of `multiprocessing`.
HARMLESS_IDS = (
    "multiprocess.process",
    "opentelemetry.",
    "transformers.utils.hub",
    "torch.distributed._composable.contract",
)

_unseeded: list[Any] = []  # random number generators that imported modules created without a seed


def reseed() -> None:
    """Reseed the global generators of `random`, NumPy and torch, and any unseeded generators created on import."""
    random.seed()
    numpy_random, torch = sys.modules.get("numpy.random"), sys.modules.get("torch")
    if numpy_random is not None:
        fresh = numpy_random.RandomState(type(numpy_random.get_bit_generator())())
        numpy_random.set_state(fresh.get_state(legacy=False))
    if torch is not None:
        torch.default_generator.seed()
    for generator in _unseeded:
        if isinstance(generator, random.Random):
            generator.seed()
        else:
            generator.state = type(generator)().state


@contextlib.contextmanager
def watching_imports() -> Iterator[list[str]]:
    """Record the unseeded random number generators that are created on import, so that `reseed` can find them.

    Yields:
        A list of the installed modules that generate a random ID on import, filled in as the imports run. All forked
        workers would share such an ID.
    """
    urandom, seed = os.urandom, random.Random.seed
    with_ids: list[str] = []
    entropies: set[int] = set()
    generators: dict[int, random.Random] = {}

    def noting_urandom(size: int, /) -> bytes:
        drawn, caller = urandom(size), sys._getframe(1)
        # A module may keep a reference to this wrapper and call it after it has been uninstalled.
        if os.urandom is noting_urandom:
            # NumPy seeds a new generator with `SystemRandom.getrandbits(128)`. Remember the seed, so that the generator
            # can be found later. Any other random bytes are assumed to be an ID.
            if size == 16 and caller.f_code is random.SystemRandom.getrandbits.__code__:
                entropies.add(int.from_bytes(drawn))
            else:
                with_ids.extend(_importing_module(caller))
        return drawn

    def noting_seed(self: random.Random, a: Any = None, version: int = 2) -> None:
        if a is None:
            generators[id(self)] = self
        else:
            generators.pop(id(self), None)
        seed(self, a, version)

    os.urandom = random._urandom = noting_urandom  # type: ignore[attr-defined]
    random.Random.seed = noting_seed  # type: ignore[method-assign]
    try:
        yield with_ids
    finally:
        os.urandom = random._urandom = urandom  # type: ignore[attr-defined]
        random.Random.seed = seed  # type: ignore[method-assign]
    _unseeded.extend(generators.values())
    _unseeded.extend(_bit_generators(entropies))


def _importing_module(frame: FrameType | None) -> list[str]:
    """Return a one-item list with the name of the installed module that this call stack is importing.

    The list is empty if there is no such module, or if the module matches HARMLESS_IDS.
    """
    while frame is not None and frame.f_code.co_name != "<module>":
        frame = frame.f_back
    if frame is None or not is_installed(frame.f_code.co_filename):
        return []
    name = str(frame.f_globals.get("__name__"))
    return [] if name.startswith(HARMLESS_IDS) else [name]


def _bit_generators(entropies: set[int]) -> list[Any]:
    """Return NumPy's bit generators that were seeded with one of these numbers, except the global one."""
    numpy_random = sys.modules.get("numpy.random")
    if numpy_random is None or not entropies:
        return []
    generators = [generator for generator in gc.get_objects() if issubclass(type(generator), numpy_random.BitGenerator)]
    seeds = [(generator, getattr(generator._seed_seq, "entropy", None)) for generator in generators]
    global_generator = numpy_random.get_bit_generator()
    return [
        generator
        for generator, entropy in seeds
        if type(entropy) is int and entropy in entropies and generator is not global_generator
    ]
