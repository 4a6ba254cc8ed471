import random

import pytest

from zmesh._base.checksums import GMAC_BYTES_MIN, PIECE_BYTES, checksum_of


@pytest.mark.parametrize("size", [100, GMAC_BYTES_MIN - 1, GMAC_BYTES_MIN, PIECE_BYTES + 17])
def test_a_changed_bit_a_swap_and_the_previous_checksum_all_count(size):
    data = bytearray(size)
    data[0] = 1
    found = [checksum_of(memoryview(data)), checksum_of(memoryview(data), 1)]
    assert checksum_of(bytes(data)) == found[0]
    for place in {size - 1, *random.Random(size).sample(range(1, size), 4)}:
        data[place] = 1
        found.append(checksum_of(memoryview(data)))
        data[0] = 0
        found.append(checksum_of(memoryview(data)))
        data[0], data[place] = 1, 0
    assert len(set(found)) == len(found)
