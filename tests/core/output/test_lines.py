"""Worker output is split into whole lines without loss, and attributed to the function that wrote it."""

from zmesh._core.output.lines import LINE_BYTES_MAX, LogStream, mark


def test_output_is_emitted_in_complete_lines() -> None:
    stream = LogStream()
    assert stream.feed(b"hel", "f") == []
    assert stream.unfinished
    assert stream.feed(b"lo\nworld\n", "f") == [("f", b"hello\nworld\n")]
    assert not stream.unfinished


def test_output_of_another_function_starts_a_new_line() -> None:
    stream = LogStream()
    assert stream.feed(b"..", "dots") == []
    assert stream.feed(b"hello\n", "other") == [("dots", b"..\n"), ("other", b"hello\n")]


def test_output_is_attributed_to_the_right_function_when_the_worker_switches_functions() -> None:
    stream = LogStream()
    data = b"of f" + mark("f", "g") + mark("g", "h") + b"of h\n"
    assert stream.feed(data, "h") == [("f", b"of f\n"), ("h", b"of h\n")]


def test_partial_line_is_not_repeated_when_its_remainder_arrives() -> None:
    stream = LogStream()
    stream.feed(b"no newline", "f")
    assert stream.rest() == [("f", b"no newline")]
    assert stream.rest() == []
    assert stream.feed(b", yet\n", "f") == [("f", b", yet\n")]


def test_flushed_partial_line_is_shown() -> None:
    stream = LogStream()
    assert stream.feed(b"one\n.." + mark("f", "f") + b".", "f") == [("f", b"one\n"), ("f", b"..")]
    assert stream.feed(b"\n", "f") == [("f", b".\n")]


def test_progress_bar_update_is_shown_at_the_carriage_return() -> None:
    stream = LogStream()
    assert stream.feed(b"10 %", "f") == []
    assert stream.feed(b"\r", "f") == [("f", b"10 %\r")]


def test_overlong_line_is_split_at_a_character_boundary() -> None:
    stream = LogStream()
    word = "ä".encode()
    shown = stream.feed(b"x" + word * (LINE_BYTES_MAX // 2 + 1), "f") + stream.rest()
    assert [len(text) for _, text in shown] == [LINE_BYTES_MAX, 4]
    assert "".join(text.decode().rstrip("\n") for _, text in shown) == "x" + "ä" * (LINE_BYTES_MAX // 2 + 1)


def test_log_tail_returns_the_latest_output_without_internal_markers() -> None:
    stream = LogStream()
    stream.feed(b"early\n" * 2000 + b"Traceback\nboom", "f")
    assert stream.tail().endswith("early\nTraceback\nboom")
    assert len(stream.tail()) <= 4096
    stream.feed(b"\n" + mark("f", "g"), "g")
    assert stream.tail().endswith("boom")
