"""Seeds the global random generators for user code, without disturbing the rest of the program."""

import random
import sys
from typing import Any

import numpy as np


class GlobalGenerators:
    """A reusable context in which `random`, `np.random` and torch's CPU generator continue their own seeded streams.

    Args:
        seed: The seed, or None to leave the generators alone.
    """

    def __init__(self, seed: np.random.SeedSequence | None) -> None:
        self._seed = None if seed is None else int(seed.generate_state(1)[0])
        self._python = random.Random(self._seed).getstate()
        self._numpy: Any = np.random.MT19937(self._seed)
        self._numpy_state: Any = None  # includes a cached normal variate, which the bit generator lacks
        self._torch_state: Any = None

    def __enter__(self) -> None:
        self._torch = sys.modules.get("torch")
        self._swap()

    def __exit__(self, *error: object) -> None:
        self._swap()

    def _swap(self) -> None:
        if self._seed is None:
            return
        np_random: Any = np.random  # its stubs do not export these two functions
        python, numpy = random.getstate(), np_random.get_bit_generator()
        random.setstate(self._python)
        numpy_state, self._numpy_state = self._numpy_state, np_random.get_state(legacy=False)
        np_random.set_bit_generator(self._numpy)
        if numpy_state is not None:
            np_random.set_state(numpy_state)
        self._python, self._numpy = python, numpy
        if self._torch is not None:
            generator = self._torch.default_generator
            state, self._torch_state = self._torch_state, generator.get_state()
            if state is None:
                generator.manual_seed(self._seed)
            else:
                generator.set_state(state)
