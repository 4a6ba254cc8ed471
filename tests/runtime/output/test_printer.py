"""The thread that prints task output in the driver."""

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


def test_output_is_printed_and_acknowledged_in_order(capsys: pytest.CaptureFixture[str]) -> None:
    shown: list[Show] = []
    printer = Printer(shown.append)
    effects = [show("one\n"), show("two\n", 2), show("three\n")]
    for effect in effects:
        printer.put(effect)
    assert printer.wait(monotonic() + 60)
    assert capsys.readouterr() == ("one\nthree\n", "two\n")
    printer.put(show("four\n"))  # once this is printed, the earlier ones have been acknowledged
    assert printer.wait(monotonic() + 60)
    assert shown[:3] == effects


def test_no_output_is_lost_while_the_reader_is_stalled(monkeypatch: pytest.MonkeyPatch) -> None:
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


def test_a_closed_or_missing_stream_is_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    closed = io.StringIO()
    closed.close()
    printer = Printer(lambda effect: None)
    for stream in (closed, None):
        monkeypatch.setattr(sys, "stdout", stream)
        printer.put(show("lost\n"))
        assert printer.wait(monotonic() + 60)


@pytest.mark.parametrize("context", [None, copy_context()], ids=["python", "ipython"])
def test_close_stops_the_thread_even_if_the_reader_is_stalled(
    monkeypatch: pytest.MonkeyPatch, context: Context | None
) -> None:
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


def test_notebook_output_is_written_in_the_context_of_the_running_cell(monkeypatch: pytest.MonkeyPatch) -> None:
    """ipykernel uses the context to decide which cell the output belongs to."""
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
