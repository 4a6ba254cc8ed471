"""String annotations mean the same in a replica as in the script that defines the routes."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Annotated, Literal

import pytest

from zmesh._runtime.values.annotations import names_in


@pytest.mark.parametrize(
    ("annotation", "names"),
    [
        ("Item", {"Item"}),
        (list["Path"], {"Path"}),
        (Annotated["Path", 1], {"Path"}),
        ("list['Item']", {"list", "Item"}),
        ("Annotated[str, Header(alias='data')]", {"Annotated", "str", "Header"}),
        ("Literal['data']", {"Literal"}),
        (Literal["data"], set()),
        ("free text", set()),
    ],
)
def test_names_in_string_annotations(annotation, names):
    def function(argument: annotation):
        pass

    assert set(names_in(function)) == names


@pytest.mark.slow
def test_routes_of_a_script_with_postponed_annotations():
    pytest.importorskip("fastapi", reason="in the extra `libraries`")
    script = Path(__file__).with_name("annotated_script.py")
    output = subprocess.check_output([sys.executable, script], text=True, timeout=120)
    users, body, schema = json.loads(output.splitlines()[-1])
    assert users == dict.fromkeys(users, '"bob"')
    assert body == '{"size":10}'
    assert {"Model", "Record", "Row"} <= set(json.loads(schema)["components"]["schemas"])


@pytest.mark.slow
def test_a_dependency_in_an_app_factory_either_runs_or_fails_the_deployment():
    pytest.importorskip("fastapi", reason="in the extra `libraries`")
    script = Path(__file__).with_name("factory_script.py")
    output = subprocess.check_output([sys.executable, script], text=True, timeout=240)
    outcomes = json.loads(output.splitlines()[-1])
    assert [outcomes[name] for name in ("global_names", "method", "mere_hints")] == [401] * 3
    for name, parameter in ("local_names", "user"), ("nested", "token"):
        assert f"cannot evaluate the annotation of the parameter {parameter!r} of {name}." in str(outcomes[name])
    assert "names a dependency that cannot be pickled" in outcomes["unpicklable"]
