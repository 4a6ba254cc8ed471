"""Validates the settings of `init`, including those of Ray that zmesh does not support."""

import math
import os
from collections.abc import Iterable, Mapping
from typing import Any

from zmesh._options.limits import MEMO_VARIABLE, is_text, memo_folder
from zmesh.exceptions import ConfigError, LocalProtocolError

_UNSUPPORTED_RAY_SETTINGS = {  # {setting: (accepted values, which have no effect; advice for other values)}
    "configure_logging": ((True, False), "configure the logger named zmesh yourself"),
    "dashboard_host": ((None, "127.0.0.1", "localhost"), "call `zmesh.dashboard()` after init()"),
    "dashboard_port": ((None,), "call `zmesh.dashboard()` after init()"),
    "enable_resource_isolation": ((False,), "omit it"),
    "include_dashboard": ((None, False), "call `zmesh.dashboard()` after init()"),
    "local_mode": ((False,), "use local=True"),
    "logging_config": ((None,), "configure the logger named zmesh"),
    "logging_format": ((None,), "configure the logger named zmesh"),
    "object_spilling_directory": ((None,), "use spill_directory"),
}


_DEFAULTS = {"log_to_driver": True, "local": False, "spill_compression": "none", "preload": ()}  # all others: None
_PER_CALL = ("ignore_reinit_error", "logging_level", "others")  # they concern the call of `init`, not the session
# Programs on one node may differ in these.
_PER_PROGRAM = ("log_to_driver", "namespace", "runtime_env", "preload", "memo", "ray_semantics", "share")


def non_default(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of `init` that differ from their defaults."""
    named = {name: value for name, value in arguments.items() if name not in _PER_CALL}
    return {name: value for name, value in named.items() if value is not _DEFAULTS.get(name)}


def needs_different_node(requested: Mapping[str, Any], before: Mapping[str, Any]) -> bool:
    """Return whether the requested settings of `init` describe a different node than the settings `before`."""
    for_node = {name: value for name, value in requested.items() if name not in _PER_PROGRAM}
    return any(before.get(name) != value for name, value in for_node.items() if (name, value) != ("address", "auto"))


def check_reinit(requested: Mapping[str, Any], started_at: str, before: Mapping[str, Any]) -> None:
    """Check that a second call of `init` does not conflict with the first.

    Args:
        requested: The settings of the second call.
        started_at: The file:line of the first call, or "" in a task.
        before: The settings of the first call.

    Raises:
        LocalProtocolError: The settings differ.
    """
    differs = {name: value for name, value in requested.items() if name not in before or before[name] != value}
    if not differs:
        return
    wanted = f"init() was called with {_format_settings(differs)}, but"
    if not started_at:
        raise LocalProtocolError(
            f"{wanted} this is a task, which uses its program's mesh: call init() without arguments, or not at all"
        )
    began = (
        f"with {_format_settings(before)}"
        if before
        else "with the default settings, by init() or the first call that needed it"
    )
    raise LocalProtocolError(
        f"{wanted} zmesh is already running in this process: it was started at {started_at} {began}. Pass the "
        "settings to zmesh.init() before that line, or call zmesh.shutdown() first, which invalidates this program's "
        "refs and stops its actors"
    )


def _format_settings(settings: Mapping[str, Any]) -> str:
    return ", ".join(f"{name}={value!r}" for name, value in settings.items())


def check_others(others: Mapping[str, Any]) -> None:
    """Check settings that `init` does not have. Those of Ray are accepted with values that have no effect.

    Raises:
        ConfigError: A setting is unknown or unsupported.
    """
    for name, value in others.items():
        if name not in _UNSUPPORTED_RAY_SETTINGS:
            raise ConfigError(f"init() has no setting {name!r}; help(zmesh.init) lists all settings")
        accepted, instead = _UNSUPPORTED_RAY_SETTINGS[name]
        if value not in accepted:
            raise ConfigError(f"init() has no setting {name!r}: {instead}")


def set_logging_level(level: int | str | None) -> None:
    """Set the level of the `zmesh` logger in this process. None leaves it unchanged.

    Raises:
        ConfigError: The level is invalid.
    """
    if level is None:
        return
    import logging

    try:
        logging.getLogger("zmesh").setLevel(level.upper() if isinstance(level, str) else level)
    except TypeError, ValueError:
        raise ConfigError(f'logging_level must be a logging level such as "INFO"; got {level!r}') from None


def set_memo(folder: Any) -> None:
    """Set the folder for functions with `memo=True`, in this process and its children. None leaves it unchanged.

    Raises:
        ConfigError: `folder` is not a path or URL.
    """
    path = memo_folder(folder)
    if path is True:
        raise ConfigError("init(memo=...) takes a folder or a URL")
    if path is not None:
        os.environ[MEMO_VARIABLE] = path


def path_to_str(path: Any) -> Any:
    """Convert a path object to a string, and return any other value unchanged."""
    return os.fspath(path) if isinstance(path, os.PathLike) else path


def check_strings(**texts: Any) -> None:
    """Raise ConfigError unless each setting is a string or None."""
    for name, text in texts.items():
        if text is not None and not is_text(text):
            raise ConfigError(f"{name} must be a string or None; got {text!r}")


def node_settings(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of a private node, given the non-default arguments of `init`.

    Raises:
        ConfigError: A resource, a label or a module to preload is invalid.
    """
    settings = check_resources_and_labels(given.get("resources"), given.get("labels"))
    settings["preload"] = check_modules(given.get("preload", ()))
    size = given.get("object_store_memory")
    settings["store_bytes"] = int(size) if isinstance(size, float) and math.isfinite(size) else size
    settings["spill_compression"] = given.get("spill_compression", "none")
    for name in ("num_cpus", "num_gpus", "memory", "spill_directory", "spill_bytes_max"):
        settings[name] = given.get(name)
    return settings


def check_resources_and_labels(resources: Any, labels: Any) -> dict[str, Any]:
    """Validate the custom resources and labels of a private node, and return them as settings.

    Raises:
        ConfigError: They are not dicts, or contain invalid names or values.
    """
    amounts = {} if resources is None else resources
    texts = {} if labels is None else labels
    if not isinstance(amounts, Mapping) or not all(is_text(name) and name for name in amounts):
        raise ConfigError(f'resources must be a dict such as {{"disk": 1}}; got {resources!r}')
    if not isinstance(texts, Mapping) or not all(is_text(one) and one for pair in texts.items() for one in pair):
        raise ConfigError(f'labels must be a dict of strings such as {{"zone": "a"}}; got {labels!r}')
    return {"resources": dict(amounts), "labels": dict(texts)}


def check_modules(names: Any) -> list[str]:
    """Validate the names of modules to preload, and return them as a list.

    Raises:
        ConfigError: `names` is not a list of module names, or a module is not installed.
    """
    if isinstance(names, str) or not isinstance(names, Iterable):
        raise ConfigError(f'preload must be a list of modules such as ["torch"]; got {names!r}')
    found = list(names)
    if not found:
        return found
    from importlib.util import find_spec

    for name in found:
        if not is_text(name) or not all(part.isidentifier() for part in name.split(".")):
            raise ConfigError(f'preload must contain module names such as "torch"; got {name!r}')
        if find_spec(name.partition(".")[0]) is None:
            raise ConfigError(f"preload names the module {name!r}, which is not installed on this host")
    return found
