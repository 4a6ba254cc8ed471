"""Generates the manual page from the `--help` texts: `python -m cli.manual > docs/zmesh.1`."""

import inspect
import re
from collections.abc import Iterator

import click

from .main import main
from .map.command import EXAMPLES, MapCommand
from .map.settings import topics

_EXIT_CODES = (
    ("0", "Success."),
    ("1", "The command failed. The reason is printed on standard error."),
    ("2", "The command line is invalid."),
    ("3", "up: a node of that name is already running with different settings."),
    (
        "0 to 101",
        "map: the number of failed jobs, up to 101. If a single job triggered --halt, that job's exit code.",
    ),
    ("130", "map: interrupted by Ctrl-C or SIGTERM."),
    ("141", "map: standard output was closed."),
)


def page() -> str:
    """Return the manual page as troff source."""
    lines = [
        ".TH ZMESH 1",
        ".SH NAME",
        "zmesh \\- run Python programs and shell commands in parallel across a cluster",
        ".SH SYNOPSIS",
        ".B zmesh",
        "COMMAND ...",
    ]
    lines += [".SH DESCRIPTION", _plain(main.help or "")]
    context = click.Context(main, info_name="zmesh")
    for name in main.list_commands(context):
        command = main.get_command(context, name)
        assert command is not None
        lines += _command(command, click.Context(command, info_name=name, parent=context))
    lines.append(".SH EXIT STATUS")
    for code, text in _EXIT_CODES:
        lines += [".TP", f".B {code}", text]
    lines += [".SH SEE ALSO", ".BR parallel (1),", ".BR xargs (1)"]
    return "\n".join(lines) + "\n"


def _command(command: click.Command, context: click.Context) -> Iterator[str]:
    yield f".SH {context.command_path.upper()}"
    yield f".B {_plain(context.command_path)}"
    yield _plain(" ".join(command.collect_usage_pieces(context)))
    yield ".PP"
    yield _plain(inspect.cleandoc(command.help or ""))
    options = {str(one.name): one for one in command.params if isinstance(one, click.Option)}
    is_map = isinstance(command, MapCommand)
    if is_map:
        yield from (".PP", ".nf", _escaped(EXAMPLES.rstrip()), ".fi")
    for topic, names in topics().items() if is_map else [("", [*options])]:
        yield from [f".SS {topic}"] if topic else []
        for name in names:
            if (record := options[name].get_help_record(context)) is not None:
                yield from (".TP", f".B {_plain(record[0])}", _plain(record[1]))
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            inner = command.get_command(context, name)
            assert inner is not None
            yield from _command(inner, click.Context(inner, info_name=name, parent=context))


def _plain(text: str) -> str:
    """Convert help text to troff. A paragraph that starts with \\b keeps its line breaks."""
    found = []
    for paragraph in re.split(r"\n\s*\n", text.strip()):
        kept = "\b" in paragraph
        shown = "\n".join(line.strip() if not kept else line for line in paragraph.replace("\b\n", "").split("\n"))
        found.append(f".nf\n{_escaped(shown)}\n.fi" if kept else _escaped(shown))
    return "\n.PP\n".join(found)


def _escaped(text: str) -> str:
    return re.sub(r"^([.'])", r"\\&\1", text.replace("\\", "\\e").replace("-", "\\-"), flags=re.MULTILINE)


if __name__ == "__main__":
    print(page(), end="")
