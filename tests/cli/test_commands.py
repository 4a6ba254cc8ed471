"""Shell completion, the manual page and --help."""

import os
import re
import subprocess
import sys
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from cli.main import main
from cli.manual import page

ROOT = Path(__file__).parents[2]


def completed(line: str, cwd: Path) -> list[str]:
    """Return the bash completions for the last word of a line."""
    words = line.split(" ")
    variables = {"_ZMESH_COMPLETE": "bash_complete", "COMP_WORDS": line, "COMP_CWORD": str(len(words) - 1)}
    zmesh = Path(sys.executable).with_name("zmesh")
    result = subprocess.run(
        [zmesh], env=os.environ | variables, cwd=cwd, capture_output=True, text=True, timeout=60, check=True
    )
    return [offer.partition(",")[2] for offer in result.stdout.split()]


@pytest.mark.parametrize(
    ("line", "offered"),
    [
        ("zmesh sta", ["stack", "status"]),
        ("zmesh map --jo", ["--jobs", "--joblog"]),
        ("zmesh map --call shap", ["shapes:"]),
        ("zmesh map --call shapes:a", ["shapes:area"]),
    ],
)
def test_shell_completion_offers_the_matches_for_a_partial_command_line(
    tmp_path: Path, line: str, offered: list[str]
) -> None:
    (tmp_path / "shapes.py").write_text("def area(x): ...\ndef length(x): ...\n")
    assert completed(line, tmp_path) == offered


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion_prints_a_script_for_each_shell(shell: str) -> None:
    zmesh = Path(sys.executable).with_name("zmesh")
    result = subprocess.run([zmesh, "completion", shell], capture_output=True, text=True, timeout=60, check=True)
    assert "_ZMESH_COMPLETE" in result.stdout


def test_the_manual_page_has_all_commands_and_flags() -> None:
    manual = (ROOT / "docs" / "zmesh.1").read_text()
    assert flags_of(manual) == flags_of(page()), "python -m cli.manual > docs/zmesh.1"
    for name in main.list_commands(click.Context(main)):
        assert f".SH ZMESH {name.upper()}\n" in manual


def flags_of(text: str) -> list[str]:
    """Return the headings and flags, without the text that differs between versions of click."""
    return re.findall(r"^(?:\.SH .*|\.B \\-[\w\\-]+)", text, re.MULTILINE)


def test_help_truncates_no_command_summary() -> None:
    """Click truncates a summary that does not fit on a line, so such a command needs a `short_help`."""
    names = main.list_commands(click.Context(main))
    groups = [name for name in names if isinstance(main.get_command(click.Context(main), name), click.Group)]
    for words in ([], *([name] for name in groups)):
        help_text = CliRunner().invoke(main, [*words, "--help"], terminal_width=80).output
        assert not re.search(r"\.\.\.$", help_text.partition("Options:")[2], re.MULTILINE), words

    assert "job" in groups


def test_help_groups_the_commands() -> None:
    help_text = CliRunner().invoke(main, ["--help"], terminal_width=80).output
    sections = {
        title: re.findall(r"^  (\w[\w-]*)", body, re.MULTILINE)
        for title, body in re.findall(r"^(\w+):\n((?:  .*\n)+)", help_text, re.MULTILINE)
    }
    assert list(sections) == ["Options", "Cluster", "Run", "Monitor", "Data"]
    for title, name in (("Cluster", "up"), ("Run", "map"), ("Monitor", "dashboard"), ("Data", "put")):
        assert name in sections[title]
    assert sorted(name for names in sections.values() for name in names) == main.list_commands(click.Context(main))


def test_every_command_and_flag_has_help() -> None:
    commands = [main]
    for command in commands:
        assert command.help, command.name
        for option in command.params:
            assert not isinstance(option, click.Option) or option.help, (command.name, option.name)
        if isinstance(command, click.Group):
            context = click.Context(command)
            commands += [command.get_command(context, name) for name in command.list_commands(context)]


def test_help_imports_no_heavy_module() -> None:
    """--help must be fast, so it imports no heavy module."""
    code = "import sys; from zmesh_cli.main import main; main(['--help'], standalone_mode=False); print(*sys.modules)"
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True)
    heavy = re.findall(r"\b(?:zmq|numpy|msgpack|cloudpickle|asyncio|zmesh\._core|zmesh\._runtime)\b", result.stdout)
    assert heavy == []


@pytest.mark.parametrize(
    "start", ["from zmesh_cli.main import main; main(['exec', '--', 'true'])", "import zmesh; zmesh.init()"]
)
def test_a_remote_client_launches_its_node_before_its_slow_imports(start: str) -> None:
    """They overlap with the node's start. The hook ends the process just before the launch."""
    code = f"""if True:
        import os, sys
        os.environ["ZMESH_NODE"] = "127.0.0.1:9"
        def report(event, arguments):
            if event == "subprocess.Popen":
                print(*sys.modules, flush=True)
                os._exit(0)
        sys.addaudithook(report)
        {start}"""
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True)
    assert "subprocess" in result.stdout.split()
    assert re.findall(r"\b(?:zmq|msgpack|cloudpickle|hashlib|logging|zmesh\._core)\b", result.stdout) == []


@pytest.mark.parametrize("modules", [["node.start", "node.main", "node.mesh"], ["share.agent", "share.exporter"]])
def test_the_helpers_of_a_remote_client_import_nothing_that_only_workers_need(modules: list[str]) -> None:
    code = f"import sys, {', '.join(f'zmesh._runtime.{name}' for name in modules)}; print(*sys.modules)"
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True)
    slow = {"asyncio", "cloudpickle", "logging", "shutil", "traceback", "zmesh._runtime.values.serialization"}
    assert slow & set(result.stdout.split()) == set()
