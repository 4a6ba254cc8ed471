"""Ctrl-C, hang-up and progress bars for a program in a terminal, whose private node shares its session."""

import os
import pathlib
import re
import sys
from collections.abc import Iterator

import pytest

from tests.processes import gone
from tests.terminal import Window
from tests.until import until

PROGRAM = """
import os, time, zmesh

@zmesh.remote
class Asker:
    def ask(self):
        try:
            os.open("/dev/tty", os.O_RDWR)
        except OSError as error:
            return os.getpid(), error.strerror

node = zmesh.init("local", num_cpus=1)["pid"]
asker = Asker.remote()
try:
    print("there", node, *zmesh.get(asker.ask.remote()), "!", flush=True)
    time.sleep(600)
except KeyboardInterrupt:
    print("still", node, *zmesh.get(asker.ask.remote()), "!", flush=True)
time.sleep(600)
"""


BAR = """
import tqdm, zmesh

@zmesh.remote
def work(number):
    print("line", number)

@zmesh.remote
def begin():
    print("begun 0", end="", flush=True)

with zmesh.init("local", num_cpus=2):
    bar = tqdm.tqdm(total=4)
    for ref in zmesh.as_completed([work.remote(number) for number in range(3)]):
        zmesh.get(ref)
        bar.update()
    zmesh.get(begin.remote())
    bar.update()
    bar.close()
print("!", flush=True)
"""


@pytest.mark.slow
def test_task_output_appears_above_the_drivers_progress_bar(tmp_path: pathlib.Path) -> None:
    script = tmp_path / "program.py"
    script.write_text(BAR)
    window = Window(sys.executable, str(script))
    output = window.read_until(b"!")
    window.close()
    # Each starts on an empty line, after a newline or an erased bar. Lines that arrive together erase it only once.
    lines = re.findall(rb"(?:\n(?:\x1b\[K)?|\r +\r\x1b\[K)\(\w+ pid=\d+\) (\w+ \d)(?=\r\n)", output)
    assert sorted(lines) == [b"begun 0", b"line 0", b"line 1", b"line 2"], output
    assert b"4/4" in output.splitlines()[-1]


@pytest.fixture
def window(tmp_path: pathlib.Path) -> Iterator[Window]:
    script = tmp_path / "program.py"
    script.write_text(PROGRAM)
    window = Window(sys.executable, str(script))
    yield window
    window.close()


@pytest.mark.slow
def test_ctrl_c_reaches_only_the_driver_but_closing_the_terminal_stops_all_processes(window: Window) -> None:
    _, node, worker, *why = window.read_until(b"!").split()
    assert b" ".join(why) == b"No such device or address", "a task that could ask for a password would be stopped"
    os.write(window.terminal, b"\x03")
    assert window.read_until(b"!").endswith(b" ".join([b"still", node, worker, *why, b""]))
    window.close()
    assert until(lambda: gone(int(node)) and gone(int(worker)))
