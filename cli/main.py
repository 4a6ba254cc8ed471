"""The `zmesh` command: the table of subcommands, which are imported on demand and grouped in `--help`.

Do not import anything heavy here, because every command pays for it. `manual.py` lists the exit codes.
"""

import importlib
from typing import Any, NamedTuple

import click

from zmesh._version import __version__

from .program import Program


class Subcommand(NamedTuple):
    """Where a subcommand is defined, and its line in `zmesh --help`."""

    module: str
    attribute: str
    summary: str


SECTIONS = {
    "Cluster": {
        "up": Subcommand("node", "up", "Start a node, or join an existing mesh."),
        "down": Subcommand("node", "down", "Stop a node and everything that runs on it."),
        "status": Subcommand("status", "status", "Show a node's resources and the members of its mesh."),
        "doctor": Subcommand("doctor", "doctor", "Check this host and its mesh for problems."),
        "key": Subcommand("keys", "key", "Create, distribute and rotate the mesh key."),
        "pool": Subcommand("pools", "pool", "Manage autoscaling pools of hosts."),
        "completion": Subcommand("completion", "completion", "Print a shell completion script."),
    },
    "Run": {
        "launch": Subcommand("launch", "launch", "Run an unchanged program with its pools on the mesh."),
        "map": Subcommand("map.command", "map_command", "Run a command for each line of input, in parallel."),
        "exec": Subcommand("exec", "execute", "Run a command once on a host with room, a given one, or all."),
        "run": Subcommand("jobs", "run", "Run a command as a job and stream its output."),
        "as-ray": Subcommand("as_ray", "as_ray_command", "Run a program that imports ray, on zmesh."),
        "job": Subcommand("jobs", "job", "Submit and manage jobs."),
        "serve": Subcommand("serve", "serve", "Serve models and web applications."),
    },
    "Monitor": {
        "top": Subcommand("monitoring.top", "top", "Show a live overview of the mesh in the terminal."),
        "dashboard": Subcommand("dashboard", "dashboard", "Serve the web dashboard."),
        "report": Subcommand("dashboard", "report", "Save the dashboard and its data as one HTML file."),
        "tasks": Subcommand("monitoring.lists", "tasks", "List tasks and their states."),
        "actors": Subcommand("monitoring.lists", "actors", "List actors and their pending calls."),
        "workers": Subcommand("monitoring.lists", "workers", "List worker processes and their memory use."),
        "objects": Subcommand("status", "objects", "List objects, their sizes and where they were created."),
        "failures": Subcommand("monitoring.lists", "failures", "Show task failures, grouped by cause."),
        "why": Subcommand("monitoring.lists", "why", "Explain what a task, actor or object is waiting for."),
        "logs": Subcommand("monitoring.logs", "logs", "Show the output of tasks on all hosts."),
        "stack": Subcommand("monitoring.stacks", "stack", "Print the Python stacks of running processes."),
        "profile": Subcommand("monitoring.files", "profile", "Profile busy workers by sampling their stacks."),
        "timeline": Subcommand("monitoring.files", "timeline", "Export recent task runs as a Chrome trace."),
        "debug": Subcommand("monitoring.debug", "debug", "Attach to a task that is paused in the debugger."),
    },
    "Data": {
        "put": Subcommand("files", "put", "Store files in the mesh."),
        "get": Subcommand("files", "get", "Save a stored file to disk."),
        "cat": Subcommand("files", "cat", "Write stored files to standard output."),
        "drop": Subcommand("files", "drop", "Delete stored files."),
        "leftovers": Subcommand("leftovers", "leftovers", "List the files of tasks that stayed on their hosts."),
        "memo": Subcommand("memo", "memo", "Inspect and prune cached task results."),
    },
}
_SUBCOMMANDS = {name: command for section in SECTIONS.values() for name, command in section.items()}
_SYNONYMS = {"start": "up", "stop": "down"}  # {command of Ray: the one to suggest}


class LazyGroup(Program):
    """A group that imports each subcommand only when it is used."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the names of all subcommands, sorted."""
        return sorted(_SUBCOMMANDS)

    def get_command(self, ctx: click.Context, name: str) -> click.Command | None:
        """Import and return a subcommand, or return None if there is none of that name."""
        if name not in _SUBCOMMANDS:
            return None
        module, attribute, _ = _SUBCOMMANDS[name]
        command: click.Command = getattr(importlib.import_module(f".{module}", __package__), attribute)
        return command

    def resolve_command(self, ctx: click.Context, args: list[str]) -> Any:
        """Return the subcommand that the user named, or raise an error that suggests a similar name."""
        try:
            return super().resolve_command(ctx, args)
        except click.UsageError as error:
            import difflib

            similar = difflib.get_close_matches(_SYNONYMS.get(args[0], args[0]), self.list_commands(ctx), n=1)
            if not similar:
                raise
            raise click.UsageError(f"{error.message} Did you mean {similar[0]}?", ctx) from None

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the subcommands by section, without importing them."""
        width = max(map(len, _SUBCOMMANDS))  # aligns the summaries across sections
        for title, section in SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), command.summary) for name, command in section.items()])


@click.group(cls=LazyGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(__version__, prog_name="zmesh")
def main() -> None:
    """Run Python programs and shell commands in parallel, on one machine or across a cluster."""


if __name__ == "__main__":
    main()
