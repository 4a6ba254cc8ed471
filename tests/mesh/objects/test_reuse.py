"""Shared memory that is reused for later objects."""

import random

import numpy as np

import zmesh
from zmesh._runtime.worker.task_arguments import COPY_BYTES_MAX


def test_arguments_that_an_actor_keeps_and_modifies_stay_intact_when_their_segments_are_reused():
    class Keeper:
        def __init__(self):
            self.arrays = []

        def add(self, array, keep):
            array += 1
            if keep:
                self.arrays.append(array)
            return int(array.sum())

        def sums(self):
            return [int(array.sum()) for array in self.arrays]

    generator, kept = random.Random(0), []
    with zmesh.init("local", num_cpus=1):
        keeper = zmesh.remote(Keeper).remote()
        for number in range(200):
            size, keep = generator.choice([70_000, COPY_BYTES_MAX - 1000, COPY_BYTES_MAX]), generator.random() < 0.2
            assert zmesh.get(keeper.add.remote(np.full(size, number, np.uint8), keep)) == size * (number + 1)
            kept += [size * (number + 1)] * keep
        assert zmesh.get(keeper.sums.remote()) == kept


def test_a_large_put_reuses_the_memory_of_the_object_that_was_just_deleted():
    with zmesh.init("local", num_cpus=1):
        array, segments = np.ones(1_000_000), set()
        for _ in range(20):
            ref = zmesh.put(array)
            segment, _, _ = ref._entry.value
            segments.add(segment)
            del ref
        assert len(segments) == 1
