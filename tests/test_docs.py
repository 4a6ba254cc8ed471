"""What the documents show runs: the Python blocks of README and of some pages, in order, in one program each."""

import contextlib
import dataclasses
import doctest
import importlib.util
import pathlib
import re
import subprocess
import sys
from typing import Any

import pytest

import zmesh
import zmesh.util.barrier
import zmesh.util.checkpoint
import zmesh.util.metrics
import zmesh.util.multiprocessing
import zmesh.util.queue
import zmesh.util.semaphore
import zmesh.util.state
from zmesh.wire.gossip import GOSSIP
from zmesh.wire.messages import MESSAGES

ROOT = pathlib.Path(__file__).resolve().parent.parent
CODE = "\n".join(path.read_text() for path in ROOT.glob("zmesh/**/*.py"))
BLOCK = re.compile(r"^```python\n(.*?)^```", re.MULTILINE | re.DOTALL)


PAGES = (
    "quickstart",
    "actors",
    "growing",
    "placement",
    "memory",
    "runtime-env",
    "coming-from-ray",
    "testing",
    "tune",
    "watching",
)

NEEDS = {
    "docs/bridges.md": "dask",
    "docs/data.md": "polars",
    "docs/rl.md": "torch",
    "docs/serve.md": "uvicorn",
    "docs/train.md": "torch",
    "docs/lasting.md": "joblib",
}


@pytest.mark.parametrize(
    "name",
    [
        "README.md",
        *(f"docs/{page}.md" for page in PAGES),
        pytest.param("docs/bridges.md", marks=pytest.mark.slow),  # joblib and dask are in the extra `libraries`
        pytest.param("docs/data.md", marks=pytest.mark.slow),  # pyarrow and polars are in the extra `libraries`
        pytest.param("docs/rl.md", marks=pytest.mark.slow),  # gymnasium is in the extra `libraries`
        pytest.param("docs/lasting.md", marks=pytest.mark.slow),  # joblib is in the extra `libraries`
        pytest.param("docs/serve.md", marks=pytest.mark.slow),  # uvicorn is in the extra `libraries`
        pytest.param("docs/train.md", marks=pytest.mark.slow),  # .ci/run installs torch
    ],
)
def test_the_python_blocks_run_from_top_to_bottom(name: str, tmp_path: pathlib.Path) -> None:
    if name in NEEDS:
        pytest.importorskip(NEEDS[name])
    blocks = BLOCK.findall((ROOT / name).read_text())
    assert blocks
    script = tmp_path / "shown.py"
    script.write_text("\n".join(blocks))
    done = subprocess.run(
        [sys.executable, str(script)], cwd=tmp_path, capture_output=True, text=True, timeout=200, check=False
    )
    assert done.returncode == 0, done.stderr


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
    said: list[str] = []
    for example in examples:
        with zmesh.testing.mesh() if name != "testing.mesh" else contextlib.nullcontext():
            # By default it tells all if there is a -v in the command line, also in that of pytest.
            doctest.DocTestRunner(verbose=False, optionflags=doctest.ELLIPSIS).run(example, out=said.append)
    assert not said, "".join(said)


def test_the_scenario_for_contributors_runs_in_the_root_of_the_clone() -> None:
    text = (ROOT / "CONTRIBUTING.md").read_text()
    assert all((ROOT / path).exists() for path in re.findall(r"tests/[\w/]+\.py", text))
    (scenario,) = BLOCK.findall(text)
    done = subprocess.run(
        [sys.executable, "-c", scenario], cwd=ROOT, capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 0, done.stderr
    assert "WorkerDied" in done.stdout, "it shows the messages"


def test_no_word_of_the_glossary_has_two_rows() -> None:
    words = re.findall(r"^\| \*\*(.+?)\*\*", (ROOT / "docs/glossary.md").read_text(), re.MULTILINE)
    assert len(words) > 50
    meant = [re.sub(r" \(.*\)", "", word).lower() for word in words]  # "view (of gossip)" would be a second view
    assert sorted(set(meant)) == meant, "each word once, in the order of the alphabet"


ROOMS = [
    path.parent
    for path in sorted(ROOT.glob("zmesh/core/*/__init__.py")) + sorted(ROOT.glob("zmesh/runtime/*/__init__.py"))
]
PAGES_OF_ROOMS = sorted(ROOT.glob("docs/design/*.md"))


@pytest.mark.parametrize("room", ROOMS, ids=lambda room: f"{room.parent.name}/{room.name}")
def test_each_room_has_a_page_that_names_its_modules(room: pathlib.Path) -> None:
    """And `__init__.py` says which page that is."""
    (page,) = re.findall(r"docs/design/\w+\.md", (room / "__init__.py").read_text())
    text = (ROOT / page).read_text()
    assert f"`{room.relative_to(ROOT)}/`" in text
    for module in room.glob("[a-z]*.py"):
        assert re.search(rf"\b{module.stem}(\.py)?`", text), f"{page} does not say what {module.name} is for"


def test_the_overview_links_each_design_page() -> None:
    overview = (ROOT / "docs/design.md").read_text()
    for page in PAGES_OF_ROOMS:
        assert f"(design/{page.name})" in overview or page.name == "lineage.md", page.name


@pytest.mark.parametrize("page", [ROOT / "docs/design.md", *PAGES_OF_ROOMS], ids=lambda page: page.stem)
def test_constants_and_files_that_the_design_names_are_there(page: pathlib.Path) -> None:
    text = page.read_text()
    for name in re.findall(r"\b[A-Z]+(?:_[A-Z]+)*_(?:S|AT|MAX|MIN|BYTES|ABOVE|MS|TRIES)\b", text):
        assert re.search(rf"\b{name}\b", CODE), name
    for name in re.findall(r"`((?:zmesh|tests|perf)/[\w/]+(?:\.py)?)`", text):
        assert (ROOT / name).exists(), name


def test_readme_gives_one_line_to_try_it_and_one_to_test_it() -> None:
    text = (ROOT / "README.md").read_text()
    for title in ("Try it", "Test it"):
        section = text.split(f"\n## {title}\n")[1].split("\n## ")[0]
        blocks = re.findall(r"^```\w*\n(.*?)^```", section, re.MULTILINE | re.DOTALL)
        assert [block.count("\n") for block in blocks] == [1], f"{title} holds exactly one line"


def test_links_between_documents_lead_somewhere() -> None:
    for path in [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")]:
        for target in re.findall(r"\]\(([^)#]+\.md)", path.read_text()):
            assert (path.parent / target).exists(), f"{path.name}: {target}"


def test_each_row_on_fault_tolerance_names_a_test_that_there_is() -> None:
    rows = [line for line in (ROOT / "docs/fault-tolerance.md").read_text().splitlines() if line.startswith("| ")]
    rows = [row for row in rows if not row.startswith("| what happens")]
    assert len(rows) > 40
    for row in rows:
        shown = re.findall(r"`([\w/]+\.py)::(test_\w+)`", row.split("|")[-2])
        assert shown, f"no test: {row:.80}"
        for path, name in shown:
            assert f"def {name}(" in (ROOT / "tests" / path).read_text(), f"{path}::{name}"


PROTOCOL = ROOT / "docs" / "protocol.md"


def messages_as_declared() -> dict[str, str]:
    """Return {module: its table in docs/protocol.md}, with what the docstrings say."""
    modules: dict[str, list[type[Any]]] = {}
    for cls in [*MESSAGES.values(), *GOSSIP.values()]:
        modules.setdefault(cls.__module__, []).append(cls)
    tables = {}
    for module, classes in modules.items():
        says = " ".join((sys.modules[module].__doc__ or "").split("\n\n")[0].split())
        lines = [f"**`{module.split('.')[-1]}.py`.** {says}", "", "| code | message | fields | |", "|---|---|---|---|"]
        for cls in classes:
            fields = ", ".join(field.name for field in dataclasses.fields(cls))
            lines.append(f"| {cls.CODE} | {cls.__name__} | {fields} | {' '.join((cls.__doc__ or '').split())} |")
        tables[module] = "\n".join(lines) + "\n"
    return tables


def test_the_protocol_lists_each_message_as_it_is_declared() -> None:
    page = PROTOCOL.read_text()
    for module, table in messages_as_declared().items():
        assert table in page, f"{module} has changed: python -m tests.test_docs prints its table anew"


if __name__ == "__main__":
    page = PROTOCOL.read_text()
    for module, table in messages_as_declared().items():
        old = re.compile(rf"^\*\*`{module.split('.')[-1]}\.py`\.\*\*.*\n(.+\n)*\n(\|.*\n)+", re.MULTILINE)
        assert old.search(page), f"docs/protocol.md has no place for {module}"
        page = old.sub(lambda _, table=table: table, page)
    PROTOCOL.write_text(page)
