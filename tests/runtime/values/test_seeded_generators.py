"""Reseeding a forked worker is not mistaken for the program's seeding, and watching a stream does not change it."""

import random

import numpy as np
import pytest

from zmesh._runtime.program import generators
from zmesh._runtime.values import seeded_generators


@pytest.fixture(autouse=True)
def fresh(monkeypatch):
    monkeypatch.setattr(seeded_generators, "_seeded", set())
    original, states = np.random.get_bit_generator(), seeded_generators.states()
    np.random.set_bit_generator(np.random.MT19937())
    yield
    np.random.set_bit_generator(original)
    seeded_generators.restore(states)


def test_reseeding_reaches_a_holder_of_the_global_generator_and_is_no_seeding():
    holder, start, drawn = np.random.Generator(np.random.get_bit_generator()), seeded_generators.states(), set()
    for _ in range(3):
        seeded_generators.restore(start)
        generators.reseed()
        drawn.add(holder.random())
    seeded_generators.note_seeding({"random": seeded_generators.states()["random"]})
    assert (len(drawn), seeded_generators.seeded_states()) == (3, {})


@pytest.mark.parametrize(("excess", "is_seeded"), [(-16, False), (4, True)])
def test_very_many_draws_from_random_count_as_seeding(excess, is_seeded):
    before = seeded_generators.states()
    random.randbytes(seeded_generators.DRAWN_BYTES_MAX + excess)
    seeded_generators.note_seeding(before)
    assert ("random" in seeded_generators.seeded_states()) == is_seeded


@pytest.mark.slow
@pytest.mark.parametrize(("excess", "is_seeded"), [(-1, True), (0, False)])
def test_a_very_large_seed_of_torch_counts_as_its_own(excess, is_seeded):
    torch = pytest.importorskip("torch")
    with torch.random.fork_rng():
        before = seeded_generators.states()
        torch.manual_seed(seeded_generators.TORCH_SEED_MAX + excess)
        seeded_generators.note_seeding(before)
        assert ("torch" in seeded_generators.seeded_states()) == is_seeded


def test_watching_a_stream_leaves_its_numbers_unchanged():
    before, expected = seeded_generators.states(), np.random.RandomState(5)
    np.random.seed(5)
    seeded_generators.note_seeding(before)
    assert np.random.normal() == expected.normal()  # this leaves a second number cached
    for _ in range(3):
        draws = seeded_generators.Draws()
        assert not draws.have_happened()
        assert np.random.normal() == expected.normal()
        assert draws.have_happened()
    np.random.seed(6)
    assert not draws.have_happened()
