"""Type checkers accept every option of tasks, actors and methods."""

import runpy
from pathlib import Path

import zmesh
from zmesh._options import actors, tasks


def test_each_option_is_a_typed_keyword(tmp_path):
    stub = Path(zmesh.__file__).with_name("_types.pyi").read_text()
    (tmp_path / "stub.py").write_text(f"from __future__ import annotations\n{stub}")
    types = runpy.run_path(str(tmp_path / "stub.py"))
    assert {*tasks.VALID, *actors.VALID} - types["RemoteKeywords"].__optional_keys__ == {"num_returns"}
    assert {*tasks.VALID} - types["FunctionKeywords"].__optional_keys__ == {"max_calls"}
    assert {*actors.VALID} - types["ActorKeywords"].__optional_keys__ == {"concurrency_groups"}
    assert {*actors.VALID_METHOD_OPTIONS} <= types["MethodKeywords"].__optional_keys__
