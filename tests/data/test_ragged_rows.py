"""CSV rows that are shorter or longer than the header."""

import random

import pytest

pytestmark = pytest.mark.usefixtures("two_cpus")
pa = pytest.importorskip("pyarrow", reason="in the extra `data`")
pytest.importorskip("polars", reason="in the extra `data`")

from zmesh import data  # noqa: E402
from zmesh.data._engine.formats import streams  # noqa: E402


@pytest.mark.parametrize("chunk_bytes", [64, 1 << 20])
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.expects_warnings("data.skipped_rows")
def test_rows_are_padded_and_truncated_in_order(seed, chunk_bytes, save, monkeypatch):
    monkeypatch.setattr(streams, "CHUNK_BYTES", chunk_bytes)
    rng = random.Random(seed)
    rows = [[n, rng.choice(["x", "a,b", "two\nlines"]), n / 2, "more", 1][: rng.randint(1, 5)] for n in range(60)]
    lines = [",".join(f'"{cell}"' if isinstance(cell, str) else str(cell) for cell in row) for row in rows]
    end = ("\n", "\r\n")[seed % 2]
    path = save("a,b,c" + "".join(end + rng.choice(["", "", end, " " + end]) + line for line in lines))
    expected = [dict(zip("abc", [*row, None, None], strict=False)) for row in rows]
    source = data.read_csv(path, ragged_rows="truncate", override_num_blocks=3)
    assert source.take_all() == expected
    assert source.select_columns("c").take_all() == [{"c": row["c"]} for row in expected]
    padded = data.read_csv(path, ragged_rows="pad", on_error="skip")
    assert padded.take_all() == [row for row in expected if len(rows[row["a"]]) <= 3]


def test_ragged_row_errors_name_the_option_and_the_line(save):
    path = save("a,b\n1\n2,3,,\n4,x,6\n")
    with pytest.raises(ValueError, match=r"line 2.*ragged_rows='pad'"):
        data.read_csv(path).take_all()
    with pytest.raises(ValueError, match=r"line 4.*ragged_rows='truncate'"):
        data.read_csv(path, ragged_rows="pad").take_all()
    with pytest.raises(ValueError, match=r"line 4.*not a valid int64"):
        data.read_csv(path, ragged_rows="truncate", column_types={"b": int}).take_all()
    with pytest.raises(ValueError, match="ragged_rows must be"):
        data.read_csv(path, ragged_rows=True)


@pytest.mark.parametrize(
    "earlier", ["step,loss\n1,0.5\n", "step,loss,rate,time\n1,2,3,4\n\n", "x,y\n1,2\n3,4\n", "step\n1\n2\n"]
)
def test_an_earlier_table_is_not_skipped_as_a_title(earlier, save):
    with pytest.raises(ValueError, match=f"line {len(earlier.splitlines()) + 1}"):
        data.read_csv(save(earlier + "step,loss,rate\n" + "2,0.4,0.1\n" * 50)).count()


def test_a_header_of_numbers_with_exponents_is_an_error(save):
    with pytest.raises(ValueError, match="looks like a row of data"):
        data.read_csv(save("1.0e+00,2.0e+00\n3.0e+00,4.0e+00\n")).count()


@pytest.mark.parametrize("mode", [{}, {"ragged_rows": "pad"}])
def test_tabs_in_neighboring_values_do_not_split_a_row(mode, save):
    source = data.read_csv(save('a\tb\tc\nx\ty\tz\n"q\tr"\t"l\nm"\t"s\tt"\n'), **mode)
    assert source.take_all()[1:] == [{"a": "q\tr", "b": "l\nm", "c": "s\tt"}]


def test_quotes_around_tab_separated_rows_are_an_error_unless_the_header_is_quoted(save):
    rows = '\n1\t"x"\n2\t"l\nm"\tz\n'
    with pytest.raises(ValueError, match="newlines_in_values"):
        data.read_csv(save("a\tb" + rows), ragged_rows="truncate").count()
    assert data.read_csv(save('"a"\t"b"' + rows), ragged_rows="truncate").count() == 2
