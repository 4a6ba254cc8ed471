"""Shuffles and samples without a seed follow `random.seed`, but take no numbers from the program."""

import random

import pytest

pytestmark = pytest.mark.usefixtures("two_cpus")
pytest.importorskip("pyarrow", reason="in the extra `data`")

from zmesh import data  # noqa: E402


@pytest.mark.parametrize("drawn", [0, 1, 311, 312, 700])  # 312 numbers use up the generator's state
def test_unseeded_shuffles_are_reproducible_and_leave_the_programs_numbers_alone(drawn):
    def orders():
        random.seed(5)
        numbers = [random.random() for _ in range(drawn)]
        rows = [data.range(50).random_shuffle().take_all() for _ in range(2)]
        return rows, numbers + [random.random() for _ in range(700)]

    (first, second), numbers = orders()
    alone = random.Random(5)
    assert numbers == [alone.random() for _ in numbers]
    assert first != second
    assert orders()[0] == [first, second]
