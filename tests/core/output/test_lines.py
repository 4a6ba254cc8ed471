"""Workers' output: whole lines, under the name of whoever wrote them, and nothing lost."""

from zmesh._core.output.lines import LINE_BYTES_MAX, LogStream, mark


def test_lines_come_out_whole() -> None:
    stream = LogStream()
    assert stream.feed(b"hel", "f") == []
    assert stream.unfinished
    assert stream.feed(b"lo\nworld\n", "f") == [("f", b"hello\nworld\n")]
    assert not stream.unfinished


def test_what_another_function_wrote_is_a_line_of_its_own() -> None:
    stream = LogStream()
    assert stream.feed(b"..", "dots") == []
    assert stream.feed(b"hello\n", "other") == [("dots", b"..\n"), ("other", b"hello\n")]


def test_a_mark_says_which_function_wrote_before_it_and_which_after() -> None:
    stream = LogStream()
    data = b"of f" + mark("f", "g") + mark("g", "h") + b"of h\n"
    assert stream.feed(data, "h") == [("f", b"of f\n"), ("h", b"of h\n")]


def test_the_rest_of_a_line_that_has_not_ended_is_shown_once() -> None:
    stream = LogStream()
    stream.feed(b"no newline", "f")
    assert stream.rest() == [("f", b"no newline")]
    assert stream.rest() == []
    assert stream.feed(b", yet\n", "f") == [("f", b", yet\n")]


def test_a_line_that_was_flushed_is_shown_so_far() -> None:
    stream = LogStream()
    assert stream.feed(b"one\n.." + mark("f", "f") + b".", "f") == [("f", b"one\n"), ("f", b"..")]
    assert stream.feed(b"\n", "f") == [("f", b".\n")]


def test_a_state_of_a_progress_bar_is_shown_when_it_ends() -> None:
    stream = LogStream()
    assert stream.feed(b"10 %", "f") == []
    assert stream.feed(b"\r", "f") == [("f", b"10 %\r")]


def test_a_line_without_an_end_is_cut_between_characters() -> None:
    stream = LogStream()
    word = "ä".encode()
    shown = stream.feed(b"x" + word * (LINE_BYTES_MAX // 2 + 1), "f") + stream.rest()
    assert [len(text) for _, text in shown] == [LINE_BYTES_MAX, 4]
    assert "".join(text.decode().rstrip("\n") for _, text in shown) == "x" + "ä" * (LINE_BYTES_MAX // 2 + 1)


def test_the_tail_is_the_last_of_it_without_marks() -> None:
    stream = LogStream()
    stream.feed(b"early\n" * 2000 + b"Traceback\nboom", "f")
    assert stream.tail().endswith("early\nTraceback\nboom")
    assert len(stream.tail()) <= 4096
    stream.feed(b"\n" + mark("f", "g"), "g")
    assert stream.tail().endswith("boom")
