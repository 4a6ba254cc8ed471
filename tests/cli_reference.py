"""Generates docs/reference/cli.md from the `--help` texts. `python -m tests.test_docs` writes it."""

import inspect
import re

import click

from cli.main import main
from cli.manual import _EXIT_CODES
from cli.map.command import EXAMPLES, MapCommand
from cli.map.settings import topics

INTRODUCTION = """\
<!-- Generated from the --help texts by `python -m tests.test_docs`. Do not edit. -->

# Command line

The same text is available from `zmesh COMMAND --help` and `man zmesh`. [Configuration](configuration.md) describes node
names, sizes and environment variables."""


def page():
    root = click.Context(main, info_name="zmesh")
    commands = subcommands(root)
    index = [
        (f"[`{one.command_path}`](#zmesh-{one.info_name})", inline(one.command.get_short_help_str(200)))
        for one in commands
    ]
    blocks = [INTRODUCTION, table(("Command", "Description"), index)]
    for context in commands:
        blocks += describe(context, "##")
    blocks += ["## Exit codes", table(("Code", "Meaning"), [(code, inline(text)) for code, text in _EXIT_CODES])]
    return "\n\n".join(blocks) + "\n"


def subcommands(context):
    group = context.command
    names = group.list_commands(context) if isinstance(group, click.Group) else []
    found = [click.Context(group.get_command(context, name), info_name=name, parent=context) for name in names]
    return [one for one in found if not one.command.hidden]


def describe(context, level):
    command = context.command
    yield f"{level} {context.command_path}"
    yield verbatim(" ".join([context.command_path, *command.collect_usage_pieces(context)]))
    for paragraph in re.split(r"\n\s*\n", inspect.cleandoc(command.help or "")):
        yield verbatim(paragraph.replace("\b\n", "")) if "\b" in paragraph else inline(paragraph)
    options = {one.name: one for one in command.params if isinstance(one, click.Option)}
    is_map = isinstance(command, MapCommand)
    if is_map:
        yield verbatim(inspect.cleandoc("\n" + EXAMPLES))
    for topic, names in topics().items() if is_map else [("Option", options)]:
        records = filter(None, (options[name].get_help_record(context) for name in names))
        if rows := [(f"`{flags}`", inline(text)) for flags, text in records]:
            yield table((topic, "Description"), rows)
    for inner in subcommands(context):
        yield from describe(inner, level + "#")


def verbatim(text):
    return f"```text\n{text}\n```"


def inline(text):
    """Join the lines of a help text, and escape Markdown's special characters outside code spans."""
    parts = re.split(r"(`[^`]*`)", " ".join(text.split()))
    return "".join(part if part.startswith("`") else re.sub(r"([\\*<\[~$])", r"\\\1", part) for part in parts)


def table(header, rows):
    lines = [header, ("---", "---"), *rows]
    return "\n".join("| " + " | ".join(cell.replace("|", "\\|") for cell in line) + " |" for line in lines)
