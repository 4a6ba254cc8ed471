"""A replica knows the files that its constructor has read, by whatever function."""

import os
import runpy
import tokenize
from os import open as stored_open

import numpy as np
import pytest

from zmesh.serve._server.input_files import InputFiles

READERS = {
    "loadtxt": np.loadtxt,
    "genfromtxt": np.genfromtxt,
    "fromfile": np.fromfile,
    "os.open": lambda path: os.close(os.open(path, os.O_RDONLY)),
    "stored": lambda path: os.close(stored_open(path, flags=os.O_RDONLY)),
    "tokenize": lambda path: tokenize.open(path).close(),
    "open_code": runpy.run_path,
}


@pytest.mark.parametrize("reader", READERS)
@pytest.mark.parametrize("is_output", [False, True])
def test_a_changed_input_is_noticed(tmp_path, reader, is_output):
    path, inputs, original = tmp_path / "weights", InputFiles(), os.open
    path.write_text("1")
    with inputs.recording([]):
        READERS[reader](str(path))
        if is_output:
            os.close(os.open(path, os.O_WRONLY))
    assert os.open is stored_open is original
    path.write_text("22")
    assert inputs.have_changed() != is_output
