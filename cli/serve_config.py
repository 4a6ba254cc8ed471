"""Parses the YAML and JSON config files of `zmesh serve`."""

import io
import json
from typing import Any

from zmesh._base.extras import missing_package
from zmesh._base.text import read_settings
from zmesh.exceptions import ConfigError

DEPTH_MAX = 100
ALIASED_CHARS_MAX = 1_000_000  # by which aliases may enlarge a file
_NODE_CHARS = 10  # what a value counts in addition to its text


def parse_file(path: str) -> Any:
    """Return the contents of a config file.

    Raises:
        ConfigError: The file is unreadable, invalid, too deeply nested, or too large once its aliases are expanded.
    """
    try:
        text = read_settings(path)
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"cannot read {path}: {error}") from None
    try:
        config = _parse_json(path, text) if path.lower().endswith(".json") else _parse_yaml(path, text)
        if _depth(config) <= DEPTH_MAX:
            return config
    except RecursionError:
        pass
    raise ConfigError(f"{path} is nested more than {DEPTH_MAX} levels deep")


def import_yaml() -> Any:
    """Return PyYAML, or raise an error that says how to install it."""
    try:
        import yaml
    except ImportError:
        raise missing_package("YAML", "PyYAML", alternative="write the file as .json") from None
    return yaml


def _parse_json(path: str, text: str) -> Any:
    try:
        return json.loads(text)
    except ValueError as error:
        raise ConfigError(f"{path} is not valid JSON: {error}") from None


def _parse_yaml(path: str, text: str) -> Any:
    yaml = import_yaml()
    stream = io.StringIO(text)  # given a string, PyYAML quotes the faulty line, which may contain a secret
    stream.name = path
    try:
        loader = yaml.SafeLoader(stream)
        root = loader.get_single_node()
        if root is None:
            return None
        if not _has_excessive_aliases(root):  # first, because construction expands `<<` keys
            return loader.construct_document(root)
    except (yaml.YAMLError, ValueError) as error:
        raise ConfigError(f"{path} is not valid YAML: {error}") from None
    raise ConfigError(f"the aliases in {path} expand to more than {ALIASED_CHARS_MAX:,} characters")


def _has_excessive_aliases(root: Any) -> bool:
    pending, seen, repeated = [root], set(), 0
    while pending and repeated <= ALIASED_CHARS_MAX:
        node = pending.pop()
        if node in seen:
            repeated += _NODE_CHARS + len(node.value)
        seen.add(node)
        if node.id == "mapping":
            pending += [part for pair in node.value for part in pair]
        elif node.id == "sequence":
            pending += node.value
    return repeated > ALIASED_CHARS_MAX


def _depth(value: Any) -> int:
    if not isinstance(value, dict | list | tuple):
        return 0
    return 1 + max(map(_depth, value.values() if isinstance(value, dict) else value), default=0)
