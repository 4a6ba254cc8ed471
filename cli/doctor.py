"""`zmesh doctor`: checks this host and the members of its mesh, and suggests a fix for each finding."""

import json
import os
import shutil
import sys
import textwrap
from collections import Counter
from typing import Any

import click

from zmesh import lifecycle, pools
from zmesh._api import internal
from zmesh.exceptions import MeshError
from zmesh.watch._ids import display_names

from .options import JSON, NODE
from .status import describe_pythons, with_host_names

TIMEOUT_S = 3.0  # for the reply of each member
_COLORS = {"ok": "green", "warning": "yellow", "problem": "red"}
_NAME_COLUMNS = 10
_PORTS = "open the TCP ports P, P + 1 and P + 2 of each member to all others; P is the port in its address"

Check = dict[str, str]  # "name", "status", "found" and "advice"


@click.command(short_help="Check this host and its mesh for problems.")
@NODE
@JSON
@click.option(
    "--key-file", metavar="FILE", help="Keyring to check. Default: the node's keyring, or the default keyring."
)
def doctor(name: str, as_json: bool, key_file: str | None) -> None:
    """Check this host's versions, limits, GPUs and key, and the connections between all members of its mesh.

    Exits with 1 if a problem is found, and with 0 otherwise. Warnings do not affect the exit code.
    """
    host = lifecycle.check_host(name, key_file)
    is_isolated = any(check["name"] == "address" for check in host)
    mesh = [_check("node", "warning", "the members cannot be checked from here")] if is_isolated else _check_mesh(name)
    counts = Counter(check["status"] for check in (*host, *mesh))
    if as_json:
        click.echo(json.dumps({"ok": not counts["problem"], "host": host, "mesh": mesh}, indent=2))
    else:
        for title, checks in (("This host", host), ("Mesh", mesh)):
            click.secho(title, bold=True)
            for check in checks:
                _print(check)
            click.echo()
        found = [f"{counts[kind]} {kind}{'s' * (counts[kind] > 1)}" for kind in ("problem", "warning") if counts[kind]]
        click.echo(f"Found {' and '.join(found) or 'no problems'}.")
    sys.exit(1 if counts["problem"] else 0)


def _print(check: Check) -> None:
    """Print a check in three columns. Lines are wrapped only in a terminal, so that grep finds them whole."""
    indent = " " * (13 + _NAME_COLUMNS)
    width = max(30, min(shutil.get_terminal_size().columns, 120) - len(indent)) if sys.stdout.isatty() else sys.maxsize
    texts = [*check["found"].splitlines(), *([f"Fix: {check['advice']}"] if check["advice"] else [])]
    wrapper = textwrap.TextWrapper(width, break_long_words=False, break_on_hyphens=False)
    lines = [line for text in texts for line in wrapper.wrap(text)]
    status = click.style(f"{check['status']:7}", fg=_COLORS[check["status"]])
    click.echo(f"  {status}  {check['name']:{_NAME_COLUMNS}}  " + f"\n{indent}".join(lines))


def _check(name: str, status: str, found: str, advice: str = "") -> Check:
    return {"name": name, "status": status, "found": found, "advice": advice}


def _check_mesh(node: str) -> list[Check]:
    try:
        replies = [(member, reply) for member, reply in lifecycle.ask_all(node, TIMEOUT_S) if member["state"] != "left"]
        listed = pools.list_pools(node) if replies else []
    except MeshError as error:
        click.echo(f"zmesh: {error}", err=True)  # as in other commands
        return [_check("node", "problem", str(error))]
    if not replies:
        return [
            _check("node", "ok", "the node is private to one program; `zmesh up` starts one that other hosts can join")
        ]
    members = with_host_names([member for member, _ in replies])
    checks = [_check_member(member, reply, members) for member, (_, reply) in zip(members, replies, strict=True)]
    advice = "correct this on that host; the node then gets work again by itself"
    troubled = [member for member in members if member.get("problem")]
    checks += [_check("work", "warning", f"{_title(one)}: {one['problem']}", advice) for one in troubled]
    if pythons := describe_pythons(members):
        found = f"members with different minor versions cannot share tasks, actors or jobs: {pythons}"
        checks.append(_check("python", "warning", found, "start all nodes with one minor version of Python"))
    checks += _check_packages(replies) + _check_sharing(replies)
    return checks + [check for pool in listed for check in _check_pool(pool)]


def _check_sharing(replies: list[tuple[dict[str, Any], dict[str, Any] | None]]) -> list[Check]:
    """Report which hosts can mount shared directories. A limit of this machine does not concern its programs."""
    hosts: dict[tuple[str, ...], list[str]] = {}
    for member, reply in replies:
        if reply and member.get("total"):
            hosts.setdefault(tuple(reply.get("mounts", ())), []).append(member["host"])
    checks = []
    for found, names in hosts.items():
        text, is_full = internal.describe_mounts(found)
        status = "ok" if is_full or {*names} == {os.uname().nodename} else "warning"
        checks.append(_check("sharing", status, f"{', '.join(dict.fromkeys(names))}: {text}"))
    return checks


def _check_packages(replies: list[tuple[dict[str, Any], dict[str, Any] | None]]) -> list[Check]:
    """Compare the distributions of this command and of the members that can run tasks."""
    answers = [(member, reply) for member, reply in replies if reply and member.get("total")]
    names = display_names([(member["name"], member["host"], member["address"]) for member, _ in answers])
    workers = [(name, reply) for name, (_, reply) in zip(names, answers, strict=True)]
    installed = {"this command": internal.installed_versions()}
    installed |= {host: reply["packages"] for host, reply in workers}
    differing: list[str] = []
    missing: dict[tuple[str, ...], list[str]] = {}  # the distributions, by the places that lack them
    for name in sorted({name for versions in installed.values() for name in versions} - {"zmesh"}):
        places: dict[str, list[str]] = {}
        for place, versions in installed.items():
            places.setdefault(versions.get(name, ""), []).append(place)
        if lacking := places.pop("", None):
            missing.setdefault(tuple(lacking), []).append(name)
        if len(places) > 1:
            differing.append(f"{name} " + "; ".join(f"{version} ({', '.join(at)})" for version, at in places.items()))
    advice = "tasks that import these may give other results on each host: install the same versions everywhere, for "
    advice += "example with `zmesh up --hosts HOSTS --install`"
    notes = [f"not installed for {', '.join(at)}: {', '.join(names)}" for at, names in missing.items()]
    checks = [_check("packages", "warning", "\n".join(differing), advice)] if differing else []
    checks += _check_conda(workers)
    return checks + ([_check("packages", "ok", "\n".join(notes))] if notes else [])


def _check_conda(workers: list[tuple[str, dict[str, Any]]]) -> list[Check]:
    """Return a warning if hosts lack what conda has installed here. Often no index has it, so pip is no remedy."""
    from zmesh._install.packages import from_conda

    distributions, programs = from_conda()
    lines = []
    for host, reply in workers:
        present = {*reply["packages"], *reply["conda_packages"]}
        if missing := [name for name in (*distributions, *programs) if name not in present]:
            lines.append(f"{host} lacks {', '.join(missing)}")
    advice = "install micromamba, mamba or conda there, and run `zmesh up --hosts HOSTS --install`. On another "
    advice += "platform, create a conda environment with zmesh, and run `zmesh up` in it"
    return [_check("conda", "warning", "\n".join(lines), advice)] if lines else []


def _check_pool(pool: dict[str, Any]) -> list[Check]:
    """Return a warning if a pool is blocked, or if a start or stop command has failed for one of its hosts."""
    faults = [f"{pool['name']}: {pool['why']}"] if pool["why"] else []
    failed = {" ".join(host["said"].split()): host for host in pool["members"] if host["said"]}  # one for each cause
    faults += [f"{host['id']} ({host['state']}): {said}" for said, host in failed.items()]
    advice = "`zmesh pool list` shows its hosts and the output of failed commands"
    return [_check("pool", "warning", "\n".join(faults), advice)] if faults else []


def _check_member(member: dict[str, Any], reply: dict[str, Any] | None, members: list[dict[str, Any]]) -> Check:
    """Check that one member responds and can reach the others.

    Args:
        member: The member, as seen by the queried node.
        reply: The member's own status, or None if it did not reply.
        members: All members, as seen by the queried node.
    """
    if reply is None and member["state"] == "dead":
        advice = "check that host, and start its node again with `zmesh up --join`"
        return _check("member", "problem", f"{_title(member)} is dead", advice)
    if reply is None and member["state"] == "leaving":
        return _check("member", "warning", f"{_title(member)} is leaving")
    if reply is None:
        return _check("member", "problem", f"{_title(member)} does not reply; link: {member['link']}", _PORTS)
    its_view = {other["node"]: other for other in reply["members"]}
    faults = []
    for other in members:
        seen = its_view.get(other["node"])
        if other is member or other["state"] in ("dead", "leaving"):
            continue
        if seen is None:
            faults.append(f"{_title(member)} does not know {_title(other)}")
        elif seen["state"] != "alive" or seen["link"] not in ("connected", "unused"):
            faults.append(f"{_title(member)} sees {_title(other)} as {seen['state']}; link: {seen['link']}")
    if faults:
        advice = "copy the key with `zmesh key export` and `import`" if "another key" in "".join(faults) else _PORTS
        return _check("member", "problem", "\n".join(faults), advice)
    return _check("member", "ok", f"{_title(member)} {'reaches all others' if members[1:] else 'is the only member'}")


def _title(member: dict[str, Any]) -> str:
    return f"{member['name'] or '-'} at {member['address']}"
