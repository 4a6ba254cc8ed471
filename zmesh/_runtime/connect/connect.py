"""Implements `zmesh.init()`: finds this user's running node or starts a private node, and connects to it.

Importing the client's modules takes as long as starting a node, so the modules are imported while the node starts.
"""

import gc
import importlib
import os
import sys
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from zmesh._runtime.host import processes, rundir, time_slices
from zmesh._runtime.share import settings as share_settings
from zmesh.exceptions import ConfigError, NotRunningError

if TYPE_CHECKING:
    from zmesh._runtime.session.session import Session

SCHEMES = ("zmesh://", "ray://")
# A program that connects to a remote mesh gets a small node of its own. That node exits if it reaches no member of the
# mesh for its offline limit, but at least for this long.
GIVE_UP_S = 60.0
OFFLINE_LIMIT = "1d"
OFFLINE_MAX_S = 1e8  # gossip rejects much larger numbers
_FOR_OTHER_HOSTS = (
    "ctypes",
    "zipfile",
    "zmesh._api.functions",
    "zmesh._runtime.files.driver",
    "zmesh._runtime.network.direct_sockets",
    "zmesh._runtime.program.package_versions",
    "zmesh._runtime.session.actors",
    "zmesh._runtime.session.repeated_arguments",
    "zmesh.actor",
    "zmesh.remote_function",
)


def parse_remote_address(name: str | None) -> tuple[str, int] | None:
    """Return the first of `_remote_addresses`, or None if `name` is the name of a local node."""
    return next(iter(_remote_addresses(name)), None)


def _remote_addresses(name: str | None) -> list[tuple[str, int]]:
    """Parse `name` as comma-separated HOST:PORT addresses. Return [] if it is the name of a local node instead.

    Raises:
        ConfigError: `name` looks like an address, but is not valid.
    """
    text = name or ""
    for scheme in SCHEMES:
        text = text.removeprefix(scheme)
    if not rundir.is_address(text) and text == (name or ""):
        return []
    from zmesh._runtime.host import machine

    return [machine.parse_address(address.strip()) for address in text.split(",")]


def _offline_settings() -> dict[str, Any]:
    from zmesh._base.durations import parse_duration

    try:
        limit_s = parse_duration(os.environ.get("ZMESH_OFFLINE_LIMIT") or OFFLINE_LIMIT)
    except ValueError as error:
        raise ConfigError(f"ZMESH_OFFLINE_LIMIT: {error}") from None
    script = "".join(filter(str.isprintable, os.path.basename("".join(sys.argv[:1]))))[:40]
    return {"offline_s": min(limit_s, OFFLINE_MAX_S), "program": f"{script or 'python'} (pid {os.getpid()})"}


def program_directories() -> list[str]:
    """Return the script's directory and the working directory.

    The `zmesh` command has no script, and its working directory counts only if it is on the import path.
    """
    cwd = processes.current_directory()
    if "zmesh_cli.main" in sys.modules:
        return [cwd] if cwd in processes.import_path() else []
    main = sys.modules.get("__main__")
    script = os.path.normpath(os.path.join(cwd, getattr(main, "__file__", None) or ""))  # `abspath` needs a cwd
    started_by_path = getattr(main, "__spec__", None) is None and os.path.isfile(script)
    is_command = os.path.dirname(script) == os.path.dirname(sys.executable)  # such as pytest
    directories = [os.path.dirname(script)] if started_by_path and not is_command else []
    return [*directories, cwd] if cwd else directories


def connect(
    name: str | None,
    settings: dict[str, Any],
    *,
    key_file: str | None = None,
    log_to_driver: bool,
    namespace: str | None = None,
    parent_node: str | None = None,
) -> "Session":
    """Find or start a node and connect to it. `zmesh.init` documents the values that `name` can have.

    Args:
        settings: the options for a node that this call starts; see _runtime/host/capacity.py. "preload" applies only to
            this job, and "share" holds the arguments of `share.settings.describe`.
            "worker_ahead" requests a worker before the session's modules are imported, and a remote client imports
            "imports" while its node starts.
        parent_node: in a forked child, the run directory of the parent's node. That node is used if it is still
            running.

    Raises:
        NotRunningError: no node with this name is running.
        ConfigError: a setting is invalid.
    """
    preload, worker_ahead = settings.pop("preload", ()), settings.pop("worker_ahead", False)
    imports = settings.pop("imports", ())
    named, directories, is_fenced = settings.pop("share", ([], (), False))
    share = share_settings.describe(named)
    remote, node = _remote_addresses(name), None
    record = rundir.running(parent_node) if parent_node else None
    if record is None and not remote:
        record = _find_node(name)
    if record is None:
        if remote:
            exports = {"exports": bool(share or directories)}
            node = _start_guest(
                remote, settings | _offline_settings() | exports, key_file, lambda: _prepare_remote_driver(imports)
            )
        else:
            node = processes.start_node(settings, private=True, meanwhile=_import_session)
        record = node.record
    rundir.check_version(record, "this program")
    if not worker_ahead:  # shell jobs run no faster with short time slices, and setting them needs a slow import
        time_slices.shorten()  # call this before ZeroMQ starts its I/O thread, which inherits the setting
        _import_session(functions=False)
    from zmesh._options.limits import own_namespace
    from zmesh._runtime.connect.node_link import NodeLink

    if directories and (record.get("relay") or not record["private"]):  # other hosts may work for this program
        share = share_settings.describe(named, directories, is_fenced=is_fenced)
    namespace = namespace or own_namespace()
    link = NodeLink(record, "driver", is_private=node is not None, namespace=namespace, preload=preload, share=share)
    try:
        if worker_ahead:
            link.request_worker()
        from zmesh._runtime.connect.driver import DriverSession
        from zmesh._runtime.session.session import set_current

        session = DriverSession(link, node, log_to_driver=log_to_driver)
    except BaseException:  # such as Ctrl-C during the imports
        link.close()
        raise
    try:
        if remote:
            session.information["address"] = _format_addresses(remote)
        session.greet()
    except BaseException:
        session.shutdown()
        raise
    set_current(session)
    return session


def observe(name: str) -> "Session":
    """Open a read-only (observer) session with a node.

    Args:
        name: the name of a node on this host, or the address of a remote member. If no named node is running,
            "default" means the private node of the only running driver.

    Raises:
        NotRunningError: there is no such node.
        MeshError: the node runs another version of zmesh.
    """
    remote = parse_remote_address(name)
    node = _start_guest(_remote_addresses(name), {}, None, _import_session) if remote is not None else None
    record = node.record if node is not None else rundir.find(name)
    if record is None and name == "default":
        running = rundir.list_running()
        if len(running) > 1 and all(candidate["private"] for candidate in running):
            names = ", ".join(candidate["name"] for candidate in running)
            raise NotRunningError(
                f"{len(running)} programs run here, each with a node of its own: --node takes {names}"
            )
        record = next((candidate for candidate in running if candidate["private"] and len(running) == 1), None)
    if record is None:
        raise NotRunningError(_not_running_message(name))
    rundir.check_version(record, "this command")
    from zmesh._options.limits import DEFAULT_NAMESPACE
    from zmesh._runtime.connect.driver import DriverSession
    from zmesh._runtime.connect.node_link import NodeLink

    time_slices.shorten()
    session = DriverSession(
        NodeLink(record, "observer", is_private=node is not None, namespace=DEFAULT_NAMESPACE), node
    )
    try:
        session.greet()
    except BaseException:
        session.shutdown()
        raise
    return session


def _find_node(name: str | None) -> dict[str, Any] | None:
    """Return the record of the node on this host that `name` selects, or None if a private one should be started."""
    if name == "local":
        return None
    full_name = "default" if name in (None, "auto") else str(name)
    record = rundir.find(full_name)
    if record is None and name is not None:
        raise NotRunningError(_not_running_message(full_name))
    return record


def _format_addresses(addresses: list[tuple[str, int]]) -> str:
    from zmesh._runtime.host import machine

    return ",".join(machine.format_address(*address) for address in addresses)


def _start_guest(
    addresses: list[tuple[str, int]], settings: dict[str, Any], key_file: str | None, meanwhile: Callable[[], None]
) -> processes.NodeProcess:
    """Start a remote client's node: a private node without resources that joins the mesh at any of these.

    Raises:
        NotRunningError: no member responds at the addresses.
        ConfigError: this machine has no valid key.
    """
    no_resources = {"num_cpus": 0, "num_gpus": 0, "memory": 0, "resources": {}, "labels": {}}
    give_up_s = max(GIVE_UP_S, settings.get("offline_s", 0.0))
    return processes.start_node(
        settings | no_resources | {"guest": give_up_s, "key_file": key_file},
        private=True,
        late_settings=lambda: {"join": _seeds(addresses, key_file)},
        meanwhile=meanwhile,
    )


def _seeds(addresses: list[tuple[str, int]], key_file: str | None) -> list[tuple[str, int]]:
    """Check the key, and return the addresses, starting with one that responds."""
    from zmesh._runtime.host.addresses import reachable
    from zmesh._runtime.host.machine import why_unreachable
    from zmesh._runtime.network.keyring import Keyring, keyring_path

    Keyring.load(keyring_path("default", key_file))
    problems = []
    for host, port in addresses:
        if not (problem := why_unreachable(host, port)):
            break
        problems.append(f"{host}, port {port}: {problem}")
    else:
        raise NotRunningError(
            f"no node responds at {'; nor at '.join(problems)}. Give HOST:PORT as `zmesh up` prints it on that host"
        )
    return [reachable(host, port), *addresses[len(problems) + 1 :], *addresses[: len(problems)]]


def _prepare_remote_driver(imports: Sequence[str]) -> None:
    """Do what the first task of a remote client would wait for, while its node starts."""
    from zmesh._options import variables
    from zmesh._runtime.host import packages

    _import_session(*_FOR_OTHER_HOSTS, *imports)
    variables.portable(os.environ)  # compiles its patterns
    packages.installed()  # parses the names


def _import_session(*others: str, functions: bool = True) -> None:
    """Import the modules that a session needs.

    Garbage collection is paused, because it would only slow the imports.

    Args:
        others: further modules.
        functions: also import the modules that are needed only to send functions defined in the driver's script.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        if functions:
            importlib.import_module("cloudpickle")
            importlib.import_module("zmesh._runtime.values.by_value")
        from zmesh._runtime.connect import driver  # noqa: F401

        for name in others:
            importlib.import_module(name)
    finally:
        if was_enabled:
            gc.enable()


def _not_running_message(name: str) -> str:
    if name == "default":
        others = [record["name"] for record in rundir.list_running() if not record["private"]]
        choose = f", or set ZMESH_NODE to one that runs: {', '.join(others)}" if others else ""
        return f"{rundir.describe_missing(name)}. Start one with `zmesh up`{choose}"
    advice = f"start one with `zmesh up --name {name}`"
    return f"{rundir.describe_missing(name)}: {advice}. If {name!r} is another host, use '{name}:27700'"
