"""The command `zmesh`: start and stop this host's node, look at it, run shell commands on it.

Exit codes: 0 done; 1 it did not work, the reason is on stderr; 2 the command line makes no sense; 3 a node of that name
runs, with other settings; `map` ends with the number of failed jobs, 101 at most, with 130 after Ctrl-C, with 141 if
its output is closed.
Don't import anything heavy here: every command pays for it.
"""

import atexit
import contextlib
import importlib
import io
import json
import os
import sys
from typing import Any

import click

from zmesh._version import __version__
from zmesh.exceptions import AlreadyRunningError, ConfigError, MeshError

from .watch.options import JSON, NODE, Duration, Size

# Commands with a module of their own, which is imported when they are used: {name: (module, attribute, what it does)}
_OTHERS = {
    "actors": ("watch.lists", "actors", "List actors and what each runs."),
    "failures": ("watch.lists", "failures", "Show what failed, each kind once."),
    "logs": ("watch.logs", "logs", "Show what tasks have printed, on all hosts."),
    "debug": ("watch.debug", "debug", "Go on in the debugger of a task."),
    "profile": ("watch.files", "profile", "Find out where busy workers spend their time."),
    "timeline": ("watch.files", "timeline", "Write what ran when, for a trace viewer."),
    "top": ("watch.top", "top", "Show what fails, waits and runs, again each second."),
    "stack": ("watch.stacks", "stack", "Show what each process does just now."),
    "tasks": ("watch.lists", "tasks", "List tasks: failed, running, waiting, over."),
    "why": ("watch.lists", "why", "Say what something waits for."),
    "workers": ("watch.lists", "workers", "List workers, what each runs, its memory."),
    "completion": ("completion", "completion", "Print what a shell needs to complete commands."),
    "dashboard": ("dashboard", "dashboard", "Show the mesh as a page in a browser."),
    "report": ("dashboard", "report", "Write that page with its data as one file."),
    "cat": ("shelf", "cat", "Write data that was put to standard output."),
    "doctor": ("doctor", "doctor", "Check this host and its mesh for problems."),
    "drop": ("shelf", "drop", "Let go of data that was put."),
    "exec": ("everywhere", "execute", "Run a command once on a host, or on each."),
    "get": ("shelf", "get", "Write data that was put to a file."),
    "job": ("watch.jobs", "job", "Run commands that outlive any two hosts."),
    "key": ("keys", "key", "Make, carry and change the key of the mesh."),
    "map": ("map.command", "map_command", "Run a command for each line of input."),
    "memo": ("memo", "memo", "Look at kept results, make room."),
    "pool": ("pools", "pool", "Have hosts come and go with the work."),
    "put": ("shelf", "put", "Keep data in the mesh between commands."),
    "run": ("watch.jobs", "run", "Run a command on some host, and follow it."),
    "serve": ("serving", "serve", "Run models and web apps as a service."),
}


class Commands(click.Group):
    """Commands whose errors are one line on stderr, not a traceback."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the names of all."""
        return sorted([*super().list_commands(ctx), *_OTHERS])

    def get_command(self, ctx: click.Context, name: str) -> click.Command | None:
        """Return one, importing its module if need be."""
        if name not in _OTHERS:
            return super().get_command(ctx, name)
        module, attribute, _ = _OTHERS[name]
        found: click.Command = getattr(importlib.import_module(f".{module}", __package__), attribute)
        return found

    def resolve_command(self, ctx: click.Context, args: list[str]) -> Any:
        """Return the command that the user named, or say which name is like it."""
        try:
            return super().resolve_command(ctx, args)
        except click.UsageError as error:
            import difflib

            found = difflib.get_close_matches(args[0], self.list_commands(ctx), n=1)
            if not found:
                raise
            raise click.UsageError(f"{error.message} Did you mean {found[0]}?", ctx) from None

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List all without importing them."""
        rows = []
        for name in self.list_commands(ctx):
            own = super().get_command(ctx, name)
            rows.append((name, _OTHERS[name][2] if own is None else own.get_short_help_str(limit=80)))
        with formatter.section("Commands"):
            formatter.write_dl(rows)

    def main(self, *args: Any, **extra: Any) -> Any:
        """Run as a program, also with closed streams; what cannot be read or written is exit code 1."""
        if sys.stdin is None:
            sys.stdin = open(os.devnull)  # noqa: SIM115  # as long as the program
        if sys.stderr is None:
            sys.stderr = open(os.devnull, "w")  # noqa: SIM115  # as long as the program
        for name in ("stdout", "stderr"):  # with PYTHONUNBUFFERED, what a write has no room for would be dropped
            stream = getattr(sys, name)
            if isinstance(getattr(stream, "buffer", None), io.FileIO):
                stream = open(stream.fileno(), "w", 1, stream.encoding, stream.errors, closefd=False)  # noqa: SIM115  # stays
                setattr(sys, name, stream)
                setattr(sys, f"__{name}__", stream)  # or it would be closed when a command replaces it
        try:
            return self._flushed(*args, **extra) if args or extra else self._run_program()
        except OSError as error:
            nowhere = os.open(os.devnull, os.O_WRONLY)  # or the interpreter tries again to write the rest
            os.dup2(nowhere, 1)
            try:
                click.echo(f"zmesh: {error.filename or 'write error'}: {error.strerror}", err=True)
            except OSError:
                os.dup2(nowhere, 2)
            sys.exit(1)

    def _flushed(self, *args: Any, **extra: Any) -> Any:
        try:
            return super().main(*args, **extra)
        finally:
            if sys.stdout is not None:
                sys.stdout.flush()

    def _run_program(self) -> Any:
        """Run as the only thing that this process does.

        At its end the interpreter would free all objects one by one, in a sixth of the time of `zmesh status`: the
        process ends before.
        """
        code: Any = None

        def leave() -> None:
            if isinstance(code, int):
                with contextlib.suppress(OSError):  # the interpreter tells it
                    for stream in (sys.stdout, sys.stderr):
                        if stream is not None:
                            stream.flush()
                    os._exit(code & 0xFF)

        atexit.register(leave)  # the first that is registered runs last
        try:
            return self._flushed()
        except SystemExit as end:
            code = 0 if end.code is None else end.code
            raise

    def invoke(self, ctx: click.Context) -> Any:
        """Run a command; a MeshError becomes exit code 1, a ConfigError 2, a running node 3."""
        try:
            return super().invoke(ctx)
        except KeyboardInterrupt:
            ctx.exit(130)
        except AlreadyRunningError as error:
            click.echo(f"zmesh: {error}", err=True)
            ctx.exit(3)
        except ConfigError as error:
            click.echo(f"zmesh: {error}", err=True)
            ctx.exit(2)
        except MeshError as error:
            click.echo("\n".join([f"zmesh: {error}", *getattr(error, "__notes__", ())]), err=True)
            ctx.exit(1)


@click.group(cls=Commands, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(__version__, prog_name="zmesh")
def main() -> None:
    """Make this host a compute mesh, and run work on it."""


def _label(text: str) -> tuple[str, str]:
    key, equals, value = text.partition("=")
    if not key or not equals:
        raise ConfigError(f"--label must be KEY=VALUE, not {text!r}")
    return key, value


@main.command(short_help="Start this host's node, or join a mesh.")
@click.option("--host", metavar="ADDR", help="Address of this machine to listen on, or auto; 127.0.0.1 by default.")
@click.option("--hosts", metavar="A,B|FILE", help="Start a node on each of these hosts instead, by ssh.")
@click.option(
    "--port", type=click.IntRange(1, 65533), help="Base port P: P, P+1, P+2 are used; 27700, or the next free."
)
@click.option("--advertise", metavar="ADDR", help="Address by which others find this node, if not --host.")
@click.option(
    "--join",
    multiple=True,
    metavar="ADDR[:PORT]",
    help="Any living member of the mesh to join, or the name of a node here; repeatable.",
)
@click.option("--key-file", metavar="FILE", help="Keyring that is there; see zmesh key.")
@click.option("--label", "labels", multiple=True, metavar="KEY=VALUE", help="Label tasks can ask for; repeatable.")
@click.option("--name", default="default", show_default=True, envvar="ZMESH_NODE", help="What to call it.")
@click.option("--num-cpus", type=click.FloatRange(min=0), help="CPUs it has; all by default.")
@click.option("--num-gpus", type=click.IntRange(min=0), help="GPUs it has; all by default.")
@click.option("--resources", default="{}", metavar="JSON", help="Custom resources, e.g. '{\"disk\": 2}'.")
@click.option(
    "--store-memory", type=Size(), metavar="SIZE", help="Shared memory for objects, e.g. 2G; 30 % of memory by default."
)
@click.option("--spill-dir", metavar="DIR", help="Where cold objects go when that is full; in ~/.cache by default.")
@click.option("--spill-max", type=Size(), metavar="SIZE", help="How much may lie there; 0: nothing is spilled.")
@click.option("--spill-compression", type=click.Choice(["none", "lz4"]), default="none", show_default=True)
@click.option(
    "--memory-limit", type=Size(), metavar="SIZE", help="Memory its tasks may use together; what there is by default."
)
@click.option("--preload", multiple=True, metavar="MODULE", help="Have workers share one import of it; repeatable.")
@click.option(
    "--dashboard", "dashboard_port", type=click.IntRange(1, 65535), metavar="PORT", help="Serve the page, too."
)
@click.option("--leave-when", metavar="CMD", help="Leave in good order once this succeeds; it is run every 5 s.")
@click.option(
    "--leave-within", type=Duration(), metavar="TIME", help="How long that may take, or after a SIGTERM; 62 s."
)
@click.option("--give-up", type=Duration(), metavar="TIME", help="How long to look for the members to join; 10 s.")
@click.option("--foreground", is_flag=True, help="Stay in the foreground, until Ctrl-C.")
def up(name: str, join: tuple[str, ...], hosts: str | None, foreground: bool, **options: Any) -> None:
    """Start this host's node: a mesh of one, or, with --join, a member of one that is there.

    With --hosts nothing starts here, but a node on each of these hosts, by ssh, all in one mesh.
    """
    from zmesh import lifecycle

    if hosts is not None:
        from .hosts import up_on

        up_on(hosts, name, join, foreground=foreground)
        return
    settings = _settings(join=[lifecycle.parse_address(seed, name) for seed in join], **options)

    def announce(node: lifecycle.RunningNode) -> None:
        named = "" if name == "default" else f" --node {name}"
        how = "is up" if node.new else "runs already"
        click.echo(f"node {name} {how}: id {node.id}, pid {node.pid}, address {node.address}.")
        if join:
            click.echo(f"It is a member of the mesh of {', '.join(join)}.")
        if node.dashboard:
            click.echo(f"Dashboard: {node.dashboard}")
        click.echo(f"Stop it with: zmesh down{named}")
        if node.warning:
            click.echo(f"zmesh: {node.warning}", err=True)

    if foreground:
        _tell_end(lifecycle.run(name, settings, announce))
    else:
        announce(lifecycle.start(name, settings))


def _settings(
    *,
    labels: tuple[str, ...],
    resources: str,
    store_memory: int | None,
    spill_dir: str | None,
    spill_max: int | None,
    memory_limit: int | None,
    dashboard_port: int | None,
    **others: Any,
) -> dict[str, Any]:
    """Return the settings of a node for the options of `zmesh up`; `others` have the names of their settings."""
    try:
        custom = json.loads(resources)
    except ValueError as error:
        raise ConfigError(f"--resources is not JSON: {error}") from None
    if not isinstance(custom, dict):
        raise ConfigError('--resources must be a JSON object, e.g. {"disk": 2}')
    if dashboard_port is not None:
        from zmesh.web import NEEDS, is_installed

        if not is_installed():
            raise ConfigError(NEEDS)
    return others | {
        "labels": dict(_label(text) for text in labels),
        "resources": custom,
        "store_bytes": store_memory,
        "spill_directory": spill_dir,
        "spill_bytes_max": spill_max,
        "memory_limit": memory_limit,
        "dashboard": dashboard_port,
    }


def _tell_end(node: Any) -> None:
    """Say what a node left behind; what is lost goes to stderr."""
    click.echo(f"node {node.name} is down")
    if node.moved:
        click.echo(f"{node.moved} object(s) that lay there alone were copied to other hosts")
    if node.lost:
        click.echo(f"zmesh: {node.lost} object(s) are lost", err=True)
    for note in node.notes:
        click.echo(f"zmesh: {note}", err=True)


@main.command()
@NODE
@click.option("--hosts", metavar="A,B|FILE", help="Stop the nodes of these hosts instead, by ssh.")
@click.option("--all", "everything", is_flag=True, help="All nodes this user started here.")
@click.option("--now", is_flag=True, help="Wait for no other host: objects that lie only here are lost.")
@click.option("--within", type=Duration(), metavar="TIME", help="Have it over by then, e.g. 25s; 65 s by default.")
def down(name: str, hosts: str | None, everything: bool, now: bool, within: float | None) -> None:
    """Stop the node this user started, and all it runs."""
    from zmesh import lifecycle

    if hosts is not None:
        from .hosts import down_on

        down_on(hosts)
        return

    def tell(text: str) -> None:
        click.echo(f"zmesh: {text}", err=True)

    how: dict[str, Any] = {"now": now, "within_s": within, "tell": tell}
    stopped = lifecycle.stop_all(**how) if everything else [lifecycle.stop(name, **how)]
    for one in stopped:
        _tell_end(one)
    if everything and not stopped:
        click.echo("no node of this user runs here")


@main.command(short_help="Show the node, and the members of its mesh.")
@NODE
@JSON
def status(name: str, as_json: bool) -> None:
    """Show the node: workers, resources, queue, store, and the members of its mesh."""
    from zmesh import lifecycle

    told = lifecycle.status(name)
    if as_json:
        json.dump(told, sys.stdout, indent=2)
        click.echo()
        return
    from .report import describe

    click.echo(describe(name, told))


@main.command(short_help="List what takes memory, and the line that made it.")
@NODE
@JSON
def objects(name: str, as_json: bool) -> None:
    """List what takes memory: objects of the mesh, their owners and readers, and the lines that made them."""
    from zmesh import lifecycle

    from .report import list_objects

    rows = lifecycle.objects(name)
    click.echo(json.dumps(rows, indent=2) if as_json else list_objects(rows))


if __name__ == "__main__":
    main()
