"""Runs the examples in the documentation, and checks its links and generated pages."""

import ast
import contextlib
import doctest
import importlib.util
import pathlib
import re
import subprocess
import sys
import tomllib
from collections import Counter

import pytest

import zmesh
import zmesh.util.barrier
import zmesh.util.checkpoint
import zmesh.util.metrics
import zmesh.util.multiprocessing
import zmesh.util.queue
import zmesh.util.semaphore
import zmesh.util.state
from tests import cli_reference, ray_table
from tests.environments import python_with

ROOT = pathlib.Path(__file__).resolve().parent.parent
CODE = "\n".join(path.read_text() for path in ROOT.glob("zmesh/**/*.py"))
BLOCK = re.compile(r"^```python\n(.*?)^```", re.MULTILINE | re.DOTALL)
EXAMPLE = re.compile(r"^```python\n(.*?)^```\n(?:\s*^```text\n(.*?)^```)?", re.MULTILINE | re.DOTALL)
WORKER_LINE = re.compile(r"^\((\w+) pid=\d+\) (.*\n)", re.MULTILINE)

# {guide: the extras and other packages that it tells the reader to install}
GUIDES = {
    "README.md": (),
    "docs/start/quickstart.md": (),
    "docs/start/coming-from-ray.md": (),
    "docs/operations/monitoring.md": (),
    "docs/guides/tasks.md": (),
    "docs/guides/actors.md": (),
    "docs/guides/memory.md": (),
    "docs/guides/script-variables.md": (),
    "docs/guides/resources.md": (),
    "docs/guides/runtime-env.md": (),
    "docs/guides/testing.md": (),
    "docs/guides/integrations.md": ("dask[array]", "joblib", "optuna"),
    "docs/libraries/data.md": ("[data]",),
    "docs/libraries/data-files.md": ("[data]",),
    "docs/libraries/rl.md": ("[rl]", "[rl-show]", "[rl-torch]"),
    "docs/libraries/serve.md": ("[serve]",),
    "docs/libraries/train.md": ("torch",),
    "docs/libraries/tune.md": (),
}


WARNINGS = {
    "docs/libraries/data.md": ["data.skipped_rows"],  # it shows a corrupt file
    "docs/libraries/train.md": ["train.restart"],  # it shows a failure
}


def guide(name, *marks):
    """Return the test parameter for a guide, which permits its warnings."""
    return pytest.param(name, marks=[*marks, pytest.mark.expects_warnings(*WARNINGS.get(name, ()))])


@pytest.mark.parametrize(
    "name", [guide(name, pytest.mark.slow) if needs else guide(name) for name, needs in GUIDES.items()]
)
def test_a_guide_prints_what_it_shows(name, tmp_path):
    """Its Python blocks run as one program, with only the packages that it asks for.

    A text block right after a Python block is that block's output. In it, `...` matches any text.
    """
    examples = EXAMPLE.findall((ROOT / name).read_text())
    assert examples
    script = tmp_path / "shown.py"
    script.write_text('print(end="\\f")\n'.join(code for code, _ in examples))
    command = [python_with(GUIDES[name], tmp_path / "venv"), script]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=200, check=False)
    assert done.returncode == 0, done.stderr
    # The lines of workers may arrive in any order, and after the block that caused them.
    from_workers = [line for _, shown in examples for line in WORKER_LINE.findall(shown)]
    assert not Counter(from_workers) - Counter(WORKER_LINE.findall(done.stdout))
    for (code, shown), printed in zip(examples, done.stdout.split("\f"), strict=True):
        expected, actual = WORKER_LINE.sub("", shown), WORKER_LINE.sub("", printed)
        matches = doctest.OutputChecker().check_output(expected, actual, doctest.ELLIPSIS)
        assert not shown or matches, f"{code}\nprints\n{actual}\nbut the guide shows\n{expected}"


PUBLIC = {f"zmesh.{name}": getattr(zmesh, name) for name in zmesh.__all__ if callable(getattr(zmesh, name))}
PUBLIC |= {f"util.{name}": getattr(zmesh.util, name) for name in zmesh.util.__all__ if name != "scheduling_strategies"}
PUBLIC |= {
    "testing.mesh": zmesh.testing.mesh,
    "util.barrier.Barrier": zmesh.util.barrier.Barrier,
    "util.checkpoint.Store": zmesh.util.checkpoint.Store,
    "util.multiprocessing.Pool": zmesh.util.multiprocessing.Pool,
    "util.queue.Queue": zmesh.util.queue.Queue,
    "util.semaphore.Semaphore": zmesh.util.semaphore.Semaphore,
    "util.metrics.Counter": zmesh.util.metrics.Counter,
    "util.state.list_objects": zmesh.util.state.list_objects,
    "util.state.list_tasks": zmesh.util.state.list_tasks,
}
TUNE = (
    "Checkpoint",
    "Trainable",
    "Tuner",
    "get_checkpoint",
    "get_context",
    "maximize",
    "minimize",
    "report",
    "run",
    "with_parameters",
)
if importlib.util.find_spec("dask"):  # in the extra `libraries`, as joblib
    PUBLIC["util.dask.get"] = importlib.import_module("zmesh.util.dask").get
PUBLIC |= {f"tune.{name}": getattr(zmesh.tune, name) for name in (*TUNE, "with_resources")}
if importlib.util.find_spec("gymnasium"):
    PUBLIC |= {"rl.PPOConfig": zmesh.rl.PPOConfig, "rl.train": zmesh.rl.train}
TRAIN = ("DataParallelTrainer", "ScalingConfig", "UserCallback", "get_checkpoint", "get_context", "report")
PUBLIC |= {f"train.{name}": getattr(zmesh.train, name) for name in TRAIN}


@pytest.mark.parametrize("name", PUBLIC)
def test_the_example_in_the_docstring_of_a_public_name_runs(name: str) -> None:
    # `module=False` also finds what a decorator wraps.
    examples = doctest.DocTestFinder(exclude_empty=True).find(PUBLIC[name], name, module=False, globs={"zmesh": zmesh})  # type: ignore[arg-type]
    assert any(example.examples for example in examples), "help() shows no example"
    failures: list[str] = []
    for example in examples:
        with zmesh.testing.mesh() if name != "testing.mesh" else contextlib.nullcontext():
            # Without `verbose=False`, pytest's own -v would make doctest report passing examples too.
            doctest.DocTestRunner(verbose=False, optionflags=doctest.ELLIPSIS).run(example, out=failures.append)
    assert not failures, "".join(failures)


def test_the_scenario_for_contributors_runs_in_the_root_of_the_clone() -> None:
    text = (ROOT / "CONTRIBUTING.md").read_text()
    assert all((ROOT / path).exists() for path in re.findall(r"tests/[\w/]+\.py", text))
    (scenario,) = BLOCK.findall(text)
    done = subprocess.run(
        [sys.executable, "-c", scenario], cwd=ROOT, capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 0, done.stderr
    assert "WorkerDied" in done.stdout, "it shows the messages"


def test_the_glossary_defines_each_term_once() -> None:
    terms = re.findall(r"^\| \*\*(.+?)\*\*", (ROOT / "docs/internals/glossary.md").read_text(), re.MULTILINE)
    assert len(terms) > 50
    counts = Counter(re.sub(r" \(.*\)", "", term).lower() for term in terms)  # "view (of gossip)" counts as "view"
    assert [term for term, count in counts.items() if count > 1] == []


DESIGN_PAGES = [page for page in sorted(ROOT.glob("docs/internals/*.md")) if page.stem != "architecture"]


@pytest.mark.parametrize("layer", ["_core", "_runtime"])
def test_the_overview_lists_each_package_of_the_engine(layer: str) -> None:
    overview = (ROOT / "docs/internals/architecture.md").read_text()
    table = overview.split(f"| package in `zmesh/{layer}/`")[1].split("\n\n")[0]
    packages = [path.parent.name for path in ROOT.glob(f"zmesh/{layer}/*/__init__.py")]
    assert sorted(re.findall(r"^\| `(\w+)`", table, re.MULTILINE)) == sorted(packages)


def test_the_overview_links_each_design_page() -> None:
    overview = (ROOT / "docs/internals/architecture.md").read_text()
    navigation = (ROOT / "docs/index.md").read_text().splitlines()
    for page in DESIGN_PAGES:
        assert f"({page.name})" in overview, page.name
        assert f"internals/{page.stem}" in navigation, page.name


@pytest.mark.parametrize("page", [ROOT / "docs/internals/architecture.md", *DESIGN_PAGES], ids=lambda page: page.stem)
def test_constants_and_files_that_the_design_names_exist(page: pathlib.Path) -> None:
    text = page.read_text()
    for name in re.findall(r"\b[A-Z]+(?:_[A-Z]+)*_(?:S|AT|MAX|MIN|BYTES|ABOVE|MS|TRIES)\b", text):
        assert re.search(rf"\b{name}\b", CODE), name
    for name in re.findall(r"`((?:zmesh|cli|tests|perf)/[\w/]+(?:\.py)?)`", text):
        assert (ROOT / name).exists(), name


def test_the_modules_that_package_docstrings_name_exist() -> None:
    modules = [f"/{path.relative_to(ROOT)}" for top in ("zmesh", "tests") for path in ROOT.glob(f"{top}/**/*.py")]
    for path in ROOT.glob("zmesh/**/__init__.py"):
        docstring = ast.get_docstring(ast.parse(path.read_text())) or ""
        for name in re.findall(r"[\w/]+\.py\b", docstring):
            assert any(module.endswith(f"/{name}") for module in modules), f"{path}: {name}"


def test_readme_gives_one_line_to_try_it_and_one_to_test_it() -> None:
    text = (ROOT / "README.md").read_text()
    for title in ("Try it", "Test it"):
        section = text.split(f"\n## {title}\n")[1].split("\n## ")[0]
        blocks = re.findall(r"^```\w*\n(.*?)^```", section, re.MULTILINE | re.DOTALL)
        assert [block.count("\n") for block in blocks] == [1], f"{title} holds exactly one line"


def test_relative_links_point_to_existing_files() -> None:
    for path in [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), ROOT / "perf/README.md"]:
        for target in re.findall(r"\]\(([\w./-]+\.\w+)[#)]", path.read_text()):
            assert (path.parent / target).exists(), f"{path.name}: {target}"


def test_the_messages_that_troubleshooting_quotes_are_in_the_source() -> None:
    source = CODE + "\n".join(path.read_text() for path in ROOT.glob("cli/**/*.py"))
    source = re.sub(r'"\n\s*f?"', "", source)  # joins the lines of long strings
    page = (ROOT / "docs/operations/troubleshooting.md").read_text()
    quotes = re.findall(r'"(.+?)"', re.sub(r"```(?s:.*?)```|`.+?`", "", page))
    assert len(quotes) > 30
    assert [part for quote in quotes for part in quote.split(" ... ") if part not in source] == []


def test_pages_named_in_messages_and_comments_exist() -> None:
    for folder in ("zmesh", "cli", "perf"):
        for path in ROOT.glob(f"{folder}/**/*.py"):
            for page in re.findall(r"(?<![\w/])docs/[\w/-]+\.md", path.read_text()):
                assert (ROOT / page).exists(), f"{path}: {page}"


def test_each_row_on_fault_tolerance_has_a_test() -> None:
    rows = []
    for section in (ROOT / "docs/operations/fault-tolerance.md").read_text().split("\n## "):
        failures = re.findall(r"^\| (?!Failure \|)(.+?) \|", section, re.MULTILINE)
        rows += [(section.split("\n")[0], failure) for failure in failures]
    assert len(rows) > 40
    listed = tomllib.loads((ROOT / "tests/fault_tolerance.toml").read_text())
    assert rows == [(section, failure) for section, failures in listed.items() for failure in failures]
    for section, failure in rows:
        assert listed[section][failure], f"no test: {failure}"
        for test in listed[section][failure]:
            path, name = test.split("::")
            assert f"def {name}(" in (ROOT / "tests" / path).read_text(), test


def test_the_command_line_reference_is_current() -> None:
    assert (ROOT / "docs/reference/cli.md").read_text() == cli_reference.page(), "run python -m tests.test_docs"


if __name__ == "__main__":
    (ROOT / "docs/reference/cli.md").write_text(cli_reference.page())
    (ROOT / "docs/reference/ray-api.md").write_text(ray_table.page())
