"""The `zmesh map` command and its help layout."""

import sys
from typing import Any

import click

from .completion import files
from .run import run
from .settings import FLAGS, Flag, Settings, topics

EXAMPLES = """\
  ls *.gz | zmesh map 'zcat {} | wc -l'            one job per file
  zmesh map convert {} {.}.png ::: *.jpg           arguments after :::
  zmesh map -k echo {1} {2} ::: a b ::: 1 2        all combinations, in order
  find . -type f -print0 | zmesh map -0 -X md5sum  many files per job

  Placeholders: {} argument, {.} without extension, {/} basename, {//} directory, {/.} basename without extension,
  {1} {2.} {-1} by position, {#} job number, {%} slot number. Without a placeholder, the argument is appended.
"""


class MapCommand(click.Command):
    """A command whose help starts with examples and groups the flags by topic."""

    def format_help(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the help text."""
        self.format_usage(ctx, formatter)
        self.format_help_text(ctx, formatter)
        formatter.write(f"\n{EXAMPLES}")
        help_records = {option.name: option.get_help_record(ctx) for option in self.params}
        for topic, names in topics().items():
            with formatter.section(topic):
                formatter.write_dl([record for name in names if (record := help_records[name]) is not None])


def options(function: Any) -> Any:
    """Add all flags to a click command. Each value is passed as a keyword argument named after its setting."""
    for name, flag in reversed(FLAGS.items()):
        function = click.option(*flag.names, name, help=flag.help, default=flag.default, **_value_options(flag))(
            function
        )
    return function


def _value_options(flag: Flag) -> dict[str, Any]:
    """Return the keyword arguments of `click.option` that describe the value of a flag."""
    if not flag.takes_value:
        return {"is_flag": True}
    kind = click.IntRange(*flag.bounds) if flag.bounds else click.Choice(flag.choices) if flag.choices else None
    return {"type": kind, "metavar": flag.metavar, "multiple": flag.multiple, "shell_complete": flag.shell_complete}


@click.command(
    "map",
    cls=MapCommand,
    context_settings={"allow_interspersed_args": False, "max_content_width": 118},
    short_help="Run a command for each line of input, in parallel.",
)
@options
@click.argument("words", metavar="[COMMAND] [::: ARGUMENTS]", nargs=-1, type=click.UNPROCESSED, shell_complete=files)
def map_command(words: tuple[str, ...], **flags: Any) -> None:
    """Run COMMAND for each line of standard input, or for each argument after `:::`, on all CPUs of the mesh."""
    sys.exit(run(words, Settings(**flags)))
