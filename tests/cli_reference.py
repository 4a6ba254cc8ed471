"""Generates docs/reference/cli.md from the `--help` texts. `python -m tests.test_docs` writes it."""

import inspect
import re
from collections import Counter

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


COMMON_FROM = 3  # an option that so many commands have is described once


def page():
    root = click.Context(main, info_name="zmesh")
    commands = subcommands(root)
    counts = Counter(record for context in commands for record in all_option_records(context))
    common = [record for record, count in counts.most_common() if count >= COMMON_FROM]
    index = ", ".join(f"[`{one.info_name}`](#zmesh-{one.info_name})" for one in commands)
    blocks = [INTRODUCTION, f"Commands: {index}.", "## Common options", option_table("Option", common)]
    for context in commands:
        blocks += describe(context, "##", common)
    blocks += ["## Exit codes", table(("Code", "Meaning"), [(code, inline(text)) for code, text in _EXIT_CODES])]
    return "\n\n".join(blocks) + "\n"


def option_records(context):
    """Return {name: (flags, help text)} for the visible options of a command."""
    options = [one for one in context.command.params if isinstance(one, click.Option)]
    return {one.name: record for one in options if (record := one.get_help_record(context))}


def all_option_records(context):
    yield from option_records(context).values()
    for inner in subcommands(context):
        yield from all_option_records(inner)


def option_table(title, records):
    return table((title, "Description"), [(f"`{flags}`", inline(text)) for flags, text in records])


def subcommands(context):
    group = context.command
    names = group.list_commands(context) if isinstance(group, click.Group) else []
    found = [click.Context(group.get_command(context, name), info_name=name, parent=context) for name in names]
    return [one for one in found if not one.command.hidden]


def describe(context, level, common):
    command = context.command
    yield f"{level} {context.command_path}"
    yield verbatim(" ".join([context.command_path, *command.collect_usage_pieces(context)]))
    for paragraph in re.split(r"\n\s*\n", inspect.cleandoc(command.help or "")):
        yield verbatim(paragraph.replace("\b\n", "")) if "\b" in paragraph else inline(paragraph)
    options = option_records(context)
    is_map = isinstance(command, MapCommand)
    if is_map:
        yield verbatim(inspect.cleandoc("\n" + EXAMPLES))
    for topic, names in topics().items() if is_map else [("Option", options)]:
        if records := [options[name] for name in names if name in options and options[name] not in common]:
            yield option_table(topic, records)
    if shared := [record[0].split()[0].rstrip(",") for record in options.values() if record in common]:
        yield f"Common options: {', '.join(f'`{flag}`' for flag in shared)}."
    for inner in subcommands(context):
        yield from describe(inner, level + "#", common)


def verbatim(text):
    return f"```text\n{text}\n```"


def inline(text):
    """Join the lines of a help text, and escape Markdown's special characters outside code spans."""
    parts = re.split(r"(`[^`]*`)", " ".join(text.split()))
    return "".join(part if part.startswith("`") else re.sub(r"([\\*<\[~$])", r"\\\1", part) for part in parts)


def table(header, rows):
    lines = [header, ("---", "---"), *rows]
    return "\n".join("| " + " | ".join(cell.replace("|", "\\|") for cell in line) + " |" for line in lines)
