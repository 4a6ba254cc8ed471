"""Parses the YAML and JSON config files of `zmesh serve`."""

import io
import json
import re
from collections import Counter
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
    except OSError as error:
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
    def as_dict(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        _check_duplicates([key for key, _ in pairs])
        return dict(pairs)

    try:
        return json.loads(text, object_pairs_hook=as_dict)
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
            _check_mappings(root)
            return loader.construct_document(root)
    except (yaml.YAMLError, ValueError) as error:
        # an unquoted secret that starts with * or ! is parsed as a name, which PyYAML quotes
        reason = re.sub(r"""(alias|tag|tag handle) ['"].*""", r"\1; quote values that start with * or !", str(error))
        raise ConfigError(f"{path} is not valid YAML: {reason}") from None
    raise ConfigError(f"the aliases in {path} expand to more than {ALIASED_CHARS_MAX:,} characters")


def _check_duplicates(keys: list[str]) -> None:
    for key, count in Counter(keys).items():
        if count > 1 and key != "<<":
            raise ValueError(f"duplicate key {key!r}; merge its entries into one")


def _check_mappings(node: Any) -> None:
    if node.id == "mapping":
        _check_duplicates([key.value for key, _ in node.value if key.id == "scalar"])
        for _, value in node.value:
            _check_mappings(value)
    elif node.id == "sequence":
        for item in node.value:
            _check_mappings(item)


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
