"""Checks of the settings of `init`, and Ray's settings that zmesh does not have."""

import os
from collections.abc import Iterable, Mapping
from typing import Any

from zmesh.exceptions import ConfigError, LocalProtocolError
from zmesh.options.limits import MEMO_VARIABLE, is_text, memo_folder

_OTHERS = {  # {setting of Ray: (values that ask for nothing and are accepted, what to do instead of others)}
    "configure_logging": ((True, False), "configure the logger named zmesh yourself"),
    "dashboard_host": ((None, "127.0.0.1", "localhost"), "call `zmesh.dashboard()` after it"),
    "dashboard_port": ((None,), "call `zmesh.dashboard()` after it"),
    "enable_resource_isolation": ((False,), "leave it out"),
    "include_dashboard": ((None, False), "call `zmesh.dashboard()` after it"),
    "local_mode": ((False,), "use local=True"),
    "logging_config": ((None,), "configure the logger named zmesh"),
    "logging_format": ((None,), "configure the logger named zmesh"),
    "object_spilling_directory": ((None,), "use spill_directory"),
}


_DEFAULTS = {"log_to_driver": True, "local": False, "spill_compression": "none", "preload": ()}  # all others: None
_OF_ONE_CALL = ("ignore_reinit_error", "logging_level", "others")  # they concern the call of `init`, not the session
_OF_A_PROGRAM = ("log_to_driver", "namespace", "runtime_env", "preload", "memo")  # programs on one node may differ


def given(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of `init` that differ from their defaults."""
    named = {name: value for name, value in arguments.items() if name not in _OF_ONE_CALL}
    return {name: value for name, value in named.items() if value is not _DEFAULTS.get(name)}


def asks_for_other_node(asked: Mapping[str, Any], before: Mapping[str, Any]) -> bool:
    """Return whether settings of `init` describe another node than the settings `before`."""
    of_node = {name: value for name, value in asked.items() if name not in _OF_A_PROGRAM}
    return any(before.get(name) != value for name, value in of_node.items() if (name, value) != ("address", "auto"))


def check_again(asked: Mapping[str, Any], place: str, before: Mapping[str, Any]) -> None:
    """Check that a second call of `init` asks for no other settings than the first.

    Args:
        asked: settings of the second call.
        place: file:line of the first call; "" in a task.
        before: settings of the first call.

    Raises:
        LocalProtocolError: the text says what differs, and what to do.
    """
    differs = {name: value for name, value in asked.items() if name not in before or before[name] != value}
    if not differs:
        return
    wanted = f"init() asks for {_listed(differs)}, but"
    if not place:
        raise LocalProtocolError(
            f"{wanted} this is a task, which uses the mesh of its program: call init() without settings, or not at all"
        )
    began = (
        f"with {_listed(before)}" if before else "with the default settings, by init() or the first call that needed it"
    )
    raise LocalProtocolError(
        f"{wanted} zmesh runs in this process already: it was started at {place} {began}. Give the settings to "
        "zmesh.init() before that line, or call zmesh.shutdown() first, which ends the refs and actors of this program"
    )


def _listed(settings: Mapping[str, Any]) -> str:
    return ", ".join(f"{name}={value!r}" for name, value in settings.items())


def check_others(others: Mapping[str, Any]) -> None:
    """Check settings that `init` does not have. Those of Ray are accepted with values that ask for nothing.

    Raises:
        ConfigError: the setting is unknown; the text says what to do instead.
    """
    for name, value in others.items():
        if name not in _OTHERS:
            raise ConfigError(f"init() has no setting {name!r}; help(zmesh.init) lists all settings")
        nothing, instead = _OTHERS[name]
        if value not in nothing:
            raise ConfigError(f"init() has no setting {name!r}: {instead}")


def set_logging_level(level: int | str | None) -> None:
    """Set the level of the logger named zmesh in this process; None leaves it as it is.

    Raises:
        ConfigError: the level is invalid.
    """
    if level is None:
        return
    import logging

    try:
        logging.getLogger("zmesh").setLevel(level.upper() if isinstance(level, str) else level)
    except (TypeError, ValueError):
        raise ConfigError(f'logging_level must be a level of the logging module, e.g. "INFO", not {level!r}') from None


def set_memo(folder: Any) -> None:
    """Name the folder for functions with `memo=True`, in this process and in what it starts; None changes nothing.

    Raises:
        ConfigError: it is no path.
    """
    path = memo_folder(folder)
    if path is True:
        raise ConfigError("init(memo=...) takes a folder or a URL")
    if path is not None:
        os.environ[MEMO_VARIABLE] = path


def text_of(path: Any) -> Any:
    """Return a path object as a str, and anything else as it is."""
    return os.fspath(path) if isinstance(path, os.PathLike) else path


def check_texts(**texts: Any) -> None:
    """Check settings that must be a string or None.

    Raises:
        ConfigError: one is something else.
    """
    for name, text in texts.items():
        if text is not None and not is_text(text):
            raise ConfigError(f"{name} must be a string or None, not {text!r}")


def of_node(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of a private node, from the arguments of `init` that differ from their defaults.

    Raises:
        ConfigError: a resource, a label or a module to preload is invalid.
    """
    settings = check_offer(given.get("resources"), given.get("labels"))
    settings["preload"] = check_modules(given.get("preload", ()))
    settings["store_bytes"] = given.get("object_store_memory")
    settings["spill_compression"] = given.get("spill_compression", "none")
    for name in ("num_cpus", "num_gpus", "memory", "spill_directory", "spill_bytes_max"):
        settings[name] = given.get(name)
    return settings


def check_offer(resources: Any, labels: Any) -> dict[str, Any]:
    """Return the custom resources and the labels of a private node, as settings.

    Raises:
        ConfigError: they are not dicts, or hold invalid names or values.
    """
    amounts = {} if resources is None else resources
    texts = {} if labels is None else labels
    if not isinstance(amounts, Mapping) or not all(is_text(name) and name for name in amounts):
        raise ConfigError(f'resources must be a dict such as {{"disk": 1}}, not {resources!r}')
    if not isinstance(texts, Mapping) or not all(is_text(one) and one for pair in texts.items() for one in pair):
        raise ConfigError(f'labels must be a dict of strings such as {{"zone": "a"}}, not {labels!r}')
    return {"resources": dict(amounts), "labels": dict(texts)}


def check_modules(names: Any) -> list[str]:
    """Check the names of modules to preload, and return them as a list.

    Raises:
        ConfigError: `names` is not a list of names, or a module is not installed.
    """
    if isinstance(names, str) or not isinstance(names, Iterable):
        raise ConfigError(f'preload must be a list of modules such as ["torch"], not {names!r}')
    found = list(names)
    if not found:
        return found
    from importlib.util import find_spec

    for name in found:
        if not is_text(name) or not all(part.isidentifier() for part in name.split(".")):
            raise ConfigError(f'preload must name modules such as "torch", not {name!r}')
        if find_spec(name.partition(".")[0]) is None:
            raise ConfigError(f"preload names the module {name!r}, which is not installed here")
    return found
