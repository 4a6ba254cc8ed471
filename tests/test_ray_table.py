"""compatibility.toml agrees with the code: its names exist, with its defaults, and absent ones do not."""

import ast
import builtins
import importlib.util
import inspect
import pathlib
import re
from collections import Counter
from typing import Any

import pytest

import zmesh
from tests import ray_table
from zmesh import exceptions
from zmesh._options import actors as actor_options
from zmesh._options import environments as runtime_env
from zmesh._options import tasks as options

DOCS = pathlib.Path(__file__).resolve().parent.parent / "docs"
MISSING = object()

ROWS = [row for row in ray_table.rows() if row.name]
NAMES = [
    # Those of datasets need pyarrow, which CI installs for slow tests.
    pytest.param(row.name, row.status, marks=[pytest.mark.slow] if row.name.startswith("ray.data.") else [])
    for row in ROWS
    if row.name.startswith("ray.")
]
OPTIONS = [(row.section, row.name, row.status) for row in ROWS if row.section in ("Task options", "Actor options")]


def resolve(dotted: str) -> Any:
    """Return what `ray.a.b` is under our name, or MISSING."""
    parts = dotted.split(".")[1:]
    found: Any = zmesh
    path = "zmesh"
    for part in parts:
        path = f"{path}.{part}"
        found = getattr(found, part, MISSING)
        try:  # a module wins over a function of its name, as in `from zmesh.util.placement_group import ...`
            module = importlib.import_module(path)
        except ModuleNotFoundError as error:
            there = not f"{path}.".startswith(f"{error.name}.")  # what it lacks is a package of an extra
            module = importlib.util.find_spec(path) if there else None
        if module is not None and (found is MISSING or part != parts[-1]):
            found = module
        if found is MISSING:
            return MISSING
    return found


def arguments(call: str) -> dict[str, Any]:
    """Return {name: default, or Parameter.empty} of what stands in the brackets of `f(a=1, *, b)`."""
    inside = call.partition("(")[2].rstrip(")").split(",")
    pairs = [part.strip().partition("=") for part in inside if part.strip() not in ("", "*")]
    return {name: ast.literal_eval(text) if equals else inspect.Parameter.empty for name, equals, text in pairs}


@pytest.mark.parametrize(("code", "verdict"), NAMES)
def test_names_are_there_or_not_as_the_table_says(code: str, verdict: str) -> None:
    name = code.partition("(")[0]
    found = resolve(name)
    if verdict == "absent":
        assert found is MISSING, f"{name} is there: the table should say so"
        return
    assert verdict in ("same", "different")
    assert found is not MISSING, f"{name} is not there"
    if "(" in code:
        parameters = inspect.signature(found).parameters
        for argument, default in arguments(code).items():
            assert argument in parameters, f"{name} has no {argument}"
            if default is not inspect.Parameter.empty:
                assert parameters[argument].default == default, f"{name}: default of {argument}"


@pytest.mark.parametrize(("section", "code", "verdict"), OPTIONS)
def test_options_have_the_defaults_of_the_table(section: str, code: str, verdict: str) -> None:
    defaults = options.DEFAULTS if section == "Task options" else actor_options.DEFAULTS
    name, equals, value = code.partition("=")
    name = options.ALIASES.get(name, name)
    if verdict == "absent":
        assert name not in defaults, f"{name} is an option: the table should say so"
        with pytest.raises(exceptions.ConfigError, match=f"option {name!r} is not supported"):
            options.parse({name: 1})
    else:
        assert equals, f"{name}: the table gives no default"
        assert defaults[name] == ast.literal_eval(value)


def test_every_option_is_in_the_table() -> None:
    own = {"generator_backpressure"}
    for section, valid in (("Task options", options.VALID), ("Actor options", actor_options.VALID)):
        listed = {
            options.ALIASES.get(name, name) for of, code, _ in OPTIONS if of == section for name in [code.split("=")[0]]
        }
        assert set(valid) - own <= listed


def test_ray_names_of_errors_are_the_same_classes() -> None:
    errors = [row for row in ROWS if row.section == "Exceptions"]
    assert len(errors) > 20
    for row in errors:
        found = getattr(exceptions, row.name, None)
        if row.status == "absent":
            assert found is None, row.name
        else:
            assert found is getattr(exceptions, row.alias), row.name
            assert issubclass(found, exceptions.RayError)


def test_runtime_env_keys_are_those_of_the_table() -> None:
    keys = [row for row in ROWS if row.section == "Runtime environments" and not row.name.startswith("ray.")]
    supported = {*runtime_env.KEYS, "excludes"}  # KEYS are those that reach workers; `excludes` applies to the upload
    assert {row.name for row in keys if row.status == "same"} == supported


def test_programs_for_ray_find_the_methods_of_every_actor() -> None:
    @zmesh.remote
    class Plain:
        pass

    names = [row.name for row in ROWS if row.name.startswith("__ray")]
    assert len(names) == 3
    with zmesh.init(local=True):
        actor = Plain.remote()
        for name in names:
            assert hasattr(actor, name)


def test_every_row_has_a_status_and_every_difference_a_note() -> None:
    for row in ray_table.rows():
        assert bool(row.name) != bool(row.topic), row
        assert row.status in ("same", "different", "absent", "extra"), row
        assert row.note or row.status != "different", row


def test_no_name_has_two_rows() -> None:
    counts = Counter((row.section, row.name.partition("(")[0]) for row in ROWS)
    assert [name for name, count in counts.items() if count > 1] == []


def test_the_appendix_is_current() -> None:
    assert (DOCS / "reference/ray-api.md").read_text() == ray_table.page(), "run python -m tests.test_docs"


def test_errors_that_the_pages_name_exist() -> None:
    absent = {row.name for row in ROWS if row.status == "absent"}
    for page in ("start/coming-from-ray.md", "reference/ray-api.md", "operations/fault-tolerance.md"):
        for name in re.findall(r"\b[A-Z]\w+Error\b", (DOCS / page).read_text()):
            assert hasattr(exceptions, name) or hasattr(builtins, name) or name in absent, name
