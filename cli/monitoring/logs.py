"""`zmesh logs`: prints the output of tasks on all hosts."""

import json
import re
import sys
import time
from typing import Any

import click

from zmesh._base.escaping import escape_unprintable
from zmesh.exceptions import ConfigError

from ..options import JSON, NODE, Duration

POLL_INTERVAL_S = 0.5
FOLLOWED_MAX = 5000  # lines per poll
_CONTROL = re.compile(r"(?!\t|\x1b\[[0-9;]*m)[\x00-\x1f\x7f-\x9f]")  # all but tabs and colors


@click.command()
@NODE
@click.option("-f", "--follow", is_flag=True, help="Keep printing new output until Ctrl-C.")
@click.option("--job", default="", metavar="ID", help="Show only output of this program's tasks.")
@click.option("--task", default="", metavar="ID", help="Show only output of this task.")
@click.option("--actor", default="", metavar="ID", help="Show only output of this actor.")
@click.option("--function", default="", metavar="NAME", help="Show only output of this function.")
@click.option("--on", default="", metavar="NODE", help="Show only output from this node, given by name or ID.")
@click.option("--grep", default="", metavar="REGEX", help="Show only lines that match this regular expression.")
@click.option("--since", type=Duration(), metavar="TIME", help="Show only output from the last TIME, e.g. 10m.")
@click.option(
    "--tail", type=click.IntRange(min=1), default=200, show_default=True, metavar="N", help="Show the last N lines."
)
@JSON
def logs(name: str, follow: bool, on: str, since: float | None, as_json: bool, **filters: Any) -> None:
    """Show the output of tasks on all hosts.

    Each host keeps the last 8 MiB of output per program. With --json, each line is printed as a separate JSON object.
    """
    from zmesh.watch.watch import Watch

    if follow and filters["task"]:
        raise ConfigError("--follow cannot be used with --task: use --actor, --function or --job instead")
    with Watch(name) as watch:
        start = None if since is None else time.time() - since
        result = watch.logs(node=on, since_s=start, **filters)
        _print(result, as_json)
        filters["tail"] = FOLLOWED_MAX
        while follow:
            time.sleep(POLL_INTERVAL_S)
            result = watch.logs(node=on, cursor=result["cursor"], since_s=start, **filters)
            _print(result, as_json)


def _print(result: dict[str, Any], as_json: bool) -> None:
    for line in result["rows"]:
        if as_json:
            click.echo(json.dumps(line))
        else:
            host = f" {line['node_name']}" if line["node_name"] else ""
            prefix = escape_unprintable(f"({line['function'] or 'worker'} pid={line['pid']}{host})")
            click.echo(f"{prefix} {_CONTROL.sub(lambda match: escape_unprintable(match[0]), line['text'])}")
    for text in result["silent"]:
        click.echo(f"zmesh: {text}", err=True)
    sys.stdout.flush()
