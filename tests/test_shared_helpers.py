"""The helpers that replace a copy in each library: integer checks, the status line, sizes and durations."""

import pytest

from zmesh._base.status_line import StatusLine
from zmesh._base.validation import as_integer, check_integer
from zmesh.exceptions import ConfigError
from zmesh_cli.units import parse_duration, parse_size


@pytest.mark.parametrize(
    ("value", "options", "message"),
    [
        (0, {}, "a positive integer; got 0"),
        (True, {}, "a positive integer; got True"),
        (-1.0, {"minimum": 0, "special": {-1: "no limit"}}, "a non-negative integer, or -1 for no limit; got -1.0"),
        (1, {"minimum": 2, "special": {None: ""}}, "an integer of at least 2, or None; got 1"),
        (11, {"maximum": 10}, "at most 10; got 11"),
    ],
)
def test_an_invalid_integer_is_named_with_what_is_valid(value, options, message):
    with pytest.raises(ConfigError) as error:
        check_integer("n", value, **options)
    assert str(error.value) == f"n must be {message}"


def test_a_status_line_never_wraps(monkeypatch, capsys):
    monkeypatch.setenv("COLUMNS", "8")
    line = StatusLine(in_place=True)
    line.show("ab\u65e5\u672c\u8a9e")
    line.hide()
    line.finish("all done here")
    assert capsys.readouterr().err == "\r\x1b[Kab\u65e5\u672c\r\r\x1b[Kall done here\n"


def test_a_status_line_in_a_file_has_no_escape_sequences(capsys):
    line = StatusLine()
    line.show("1")
    line.hide()
    line.finish("2")
    assert capsys.readouterr().err == "1\n2\n"


def test_durations():
    assert [parse_duration(text) for text in ("10", "5.", ".5m", "1.5m", "1h30m", "1d")] == [10, 5, 30, 90, 5400, 86400]
    for text in ("", "m", "1x", "-1", "1.2.3", "nan"):
        with pytest.raises(ValueError, match="not a valid duration"):
            parse_duration(text)


def test_sizes():
    sizes = ("10", "1e3", "2k", "2K", "1.5MB", "2kiB")
    assert [parse_size(text) for text in sizes] == [10, 1000, 2048, 2048, 3 << 19, 2048]
    assert [parse_size(text, lowercase_is_decimal=True) for text in sizes] == [10, 1000, 2000, 2048, 3 << 19, 2048]
    for text in ("", "G", "1X", "-1", "inf"):
        with pytest.raises(ValueError, match="not a valid size"):
            parse_size(text)


def test_numpy_integers_are_converted():
    np = pytest.importorskip("numpy")
    assert type(as_integer("n", np.int64(2))) is int
    with pytest.raises(ConfigError, match="n must be a positive integer"):
        as_integer("n", np.float64(2))
    with pytest.raises(ConfigError, match=r"Convert it with int\(\)"):
        check_integer("n", np.int64(2))
