"""The formatting of worker output: prefixes, partial lines and progress bars."""

import functools

from zmesh._core.output.screen import ERASED, Notebook, Screen, Terminal

A, B = (b"a", 1, "(f pid=1) "), (b"b", 2, "(g pid=2) ")


def test_each_line_is_prefixed() -> None:
    screen = Screen()
    assert screen.show(A, "one\n\ntwo\n") == "(f pid=1) one\n(f pid=1) \n(f pid=1) two\n"
    assert screen.show(A, "a\u2028b\x0cc\r\n") == "(f pid=1) a\u2028b\x0cc\n"


def test_partial_line_is_continued_until_another_worker_prints() -> None:
    for screen in (Screen(), Terminal(80)):
        assert screen.show(A, ".") == "(f pid=1) ."
        assert screen.show(A, ".") == "."
        assert screen.show(B, "hello\n") == "\n(g pid=2) hello\n"
        assert screen.show(A, ".\n.") == "(f pid=1) .\n(f pid=1) ."
        assert screen.end() == "\n"
        assert screen.end() == ""


def test_a_progress_bar_keeps_its_carriage_returns_in_a_file() -> None:
    screen = Screen()
    shown = [screen.show(A, text) for text in ("\r10 %", "\r20 %\r30 %", "\n", "40 %\r", "50 %\r\n")]
    assert "".join(shown) == "".join(
        f"(f pid=1) {state}" for state in ("10 %\r", "20 %\r", "30 %\n", "40 %\n", "50 %\n")
    )


def test_a_progress_bar_is_redrawn_in_place_on_a_terminal() -> None:
    screen = Terminal(80)
    assert screen.show(A, "\r10 %") == "(f pid=1) 10 %"
    assert screen.show(A, "\r20 %\r30 %") == f"{ERASED}(f pid=1) 30 %"
    assert screen.show(A, "\n") == f"{ERASED}(f pid=1) 30 %\n"
    assert screen.show(A, "40 %\r") == "(f pid=1) 40 %"
    assert screen.show(A, "50 %\r") == f"{ERASED}(f pid=1) 50 %"


def test_progress_bars_share_the_last_terminal_line_and_finished_ones_remain() -> None:
    screen = Terminal(80)
    screen.show(A, "\r90 %")
    assert screen.show(B, "\r10 %") == f"{ERASED}(g pid=2) 10 %"
    assert screen.show(A, "\r100 %") == f"{ERASED}(f pid=1) 100 %"
    assert screen.show(B, "\r20 %") == f"{ERASED}(g pid=2) 20 %"
    assert screen.show(A, "\n") == f"{ERASED}(f pid=1) 100 %\n"
    assert screen.end() == ""


def test_a_progress_bar_that_is_wider_than_the_terminal_is_cut() -> None:
    """A line that wraps could not be erased."""
    screen = Terminal(20)
    assert screen.show(A, "\r" + "#" * 30) == "(f pid=1) #########"
    assert screen.show(A, "\n") == f"{ERASED}(f pid=1) {'#' * 30}\n"


def test_bars_of_several_tasks_share_one_line_of_a_notebook():
    screen, writers = Notebook(), [(b"a", 2, "(a) "), (b"b", 2, "(longer) ")]
    text = "".join(screen.show(writer, f"\r{percent}%") for percent in range(101) for writer in writers)
    text += "".join(screen.show(writer, "\n") for writer in writers)

    def displayed(line):  # a carriage return moves the cursor, and erases nothing
        return functools.reduce(lambda shown, part: part + shown[len(part) :], line.split("\r")).rstrip()

    assert list(map(displayed, text.split("\n"))) == ["(a) 100%", "(longer) 100%", ""]
