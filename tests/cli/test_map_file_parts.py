"""How --pipepart divides a file."""

from itertools import islice

import pytest

from cli.map.arguments.blocks import RecordFormat, parts


@pytest.mark.parametrize("records", [RecordFormat(b"", b">"), RecordFormat(b"\n", b">"), RecordFormat()])
def test_a_block_size_of_zero_gives_one_record_per_block(tmp_path, records):
    path = tmp_path / "input"
    path.write_bytes(b">a\n>bc\n")
    assert list(islice(parts(str(path), 0, records), 5)) == [(0, 3), (3, 4)]


def test_splitting_a_file_into_blocks_terminates_if_the_file_shrinks(tmp_path):
    path = tmp_path / "input"
    path.write_bytes(b"ab\n" * 4)
    ranges = parts(str(path), 1, RecordFormat())
    assert next(ranges) == (0, 3)
    path.write_bytes(b"")
    assert list(ranges) == [(3, 9)]
