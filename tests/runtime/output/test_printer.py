"""The thread that prints what tasks printed."""

import io
import os
import sys
import threading
from collections.abc import Callable
from contextvars import Context, ContextVar, copy_context
from time import monotonic
from types import SimpleNamespace

import pytest

from zmesh._core.effects import Show
from zmesh._runtime.output.printer import Printer
from zmesh._runtime.program import notebook


def show(text: str, stream: int = 1) -> Show:
    return Show(stream, [("", text)], b"node", b"worker")


def test_it_prints_in_order_and_says_what_is_shown(capsys: pytest.CaptureFixture[str]) -> None:
    shown: list[Show] = []
    printer = Printer(shown.append)
    effects = [show("one\n"), show("two\n", 2), show("three\n")]
    for effect in effects:
        printer.put(effect)
    assert printer.wait(monotonic() + 60)
    assert capsys.readouterr() == ("one\nthree\n", "two\n")
    printer.put(show("four\n"))  # behind it the others are certainly told
    assert printer.wait(monotonic() + 60)
    assert shown[:3] == effects


def test_a_reader_that_does_not_read_is_waited_for_and_nothing_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    ours, theirs = os.pipe()
    stdout = io.TextIOWrapper(io.FileIO(theirs, "w"), encoding="utf-8", write_through=True)
    monkeypatch.setattr(sys, "stdout", stdout)
    printer = Printer(lambda effect: None)
    lines = "".join(f"line {number} äöü\n" for number in range(20_000))
    printer.put(show(lines))
    assert not printer.wait(monotonic() + 0.1)
    assert printer.busy
    read: list[bytes] = []
    thread = threading.Thread(target=lambda: read.extend(iter(lambda: os.read(ours, 1 << 16), b"")))
    thread.start()
    assert printer.wait(monotonic() + 60)
    stdout.close()
    thread.join(60)
    os.close(ours)
    assert b"".join(read).decode() == lines


def test_a_closed_stream_and_none_at_all_are_no_error(monkeypatch: pytest.MonkeyPatch) -> None:
    closed = io.StringIO()
    closed.close()
    printer = Printer(lambda effect: None)
    for stream in (closed, None):
        monkeypatch.setattr(sys, "stdout", stream)
        printer.put(show("lost\n"))
        assert printer.wait(monotonic() + 60)


@pytest.mark.parametrize("context", [None, copy_context()], ids=["python", "ipython"])
def test_its_thread_ends_with_it_also_if_nobody_reads(monkeypatch: pytest.MonkeyPatch, context: Context | None) -> None:
    monkeypatch.setattr(notebook, "_cell", notebook.Cell(context))
    ours, theirs = os.pipe()
    stdout = io.TextIOWrapper(io.FileIO(theirs, "w"), encoding="utf-8", write_through=True)
    monkeypatch.setattr(sys, "stdout", stdout)
    printer = Printer(lambda effect: None)
    printer.put(show("x" * 99_999 + "\n"))
    assert not printer.wait(monotonic() + 0.05)
    printer.close()
    assert printer._thread is not None
    printer._thread.join(60)
    assert not printer._thread.is_alive()
    stdout.close()
    os.close(ours)


def test_in_a_notebook_it_writes_in_the_context_of_the_cell_that_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    """There ipykernel looks first where output belongs."""
    cell = ContextVar("cell", default=0)
    begin: list[Callable[[], None]] = []
    events = SimpleNamespace(register=lambda name, callback: begin.append(callback))
    monkeypatch.setitem(sys.modules, "IPython", SimpleNamespace(get_ipython=lambda: SimpleNamespace(events=events)))
    monkeypatch.setattr(notebook, "_cell", notebook.Cell(None))
    written: list[int] = []
    monkeypatch.setattr(sys, "stdout", SimpleNamespace(write=lambda text: written.append(cell.get()), flush=int))
    cell.set(1)
    printer = Printer(lambda effect: None)
    for number in (1, 2):
        printer.put(show("text"))
        assert printer.wait(monotonic() + 60)
        if number == 1:
            cell.set(2)
            begin[0]()
    printer.close()
    assert written == [1, 2]
