"""Generates most of docs/reference/ray-api.md from the compatibility table. `python -m tests.test_docs` runs it."""

import itertools
import pathlib
import tomllib
from collections import defaultdict
from typing import NamedTuple

from tests.cli_reference import table
from zmesh.as_ray._check import TABLE
from zmesh.as_ray._table import ADVICE, ATTRIBUTES, MODULES, NAMES

PAGE = pathlib.Path(__file__).resolve().parent.parent / "docs/reference/ray-api.md"
MARKER = "<!-- The rest is generated from zmesh/as_ray/compatibility.toml by `python -m tests.test_docs`. -->"

# {Ray's module or class: the names that the stand-in adds to it}
ADDED = {
    **{module: list(names) for module, names in NAMES.items()},
    **{
        "ray" + cls.removeprefix("zmesh").replace(":", "."): list(names)
        for classes in ATTRIBUTES.values()
        for cls, names in classes.items()
        if "._" not in cls  # Ray has no such path
    },
}
PROVIDED = {*MODULES, *(f"{owner}.{name}" for owner, names in ADDED.items() for name in names)}
PROVIDED |= {f"ray.data.Dataset.{name}" for name in ADDED["ray.data.dataset.Dataset"]}  # its usual path


class Row(NamedTuple):
    section: str
    name: str  # empty for a topic
    status: str
    topic: str = ""
    alias: str = ""
    note: str = ""


def rows():
    sections = tomllib.loads(TABLE.read_text())
    return [
        Row(section, name, **entry)
        for section, entries in sections.items()
        for entry in entries
        for name in entry.pop("names", [""])
    ]


def advice(name):
    """Return what the stand-in's error recommends instead of an absent name, as a sentence."""
    prefixes = [prefix for prefix in ADVICE if name.startswith(prefix) and prefix != "ray"]
    if not prefixes:
        raise ValueError(f"{name} is absent, so it needs a note that says what to use instead")
    text = ADVICE[max(prefixes, key=len)].replace("__", r"\_\_")
    return f"{text if text.startswith('zmesh') else text[0].upper() + text[1:]}."


def describe(row):
    """Return how a name or behavior differs from Ray's, or "" if it does not."""
    if row.status == "absent":
        return f"**Absent.** {row.note or advice(row.name)}"
    return " ".join(row.note.split())


def label(row):
    if row.topic:
        return row.topic
    if row.status != "absent":
        return f"`{row.name.partition('(')[0]}`"
    is_provided = any(f"{name}.".startswith(f"{row.name}.") for name in PROVIDED)
    return f"`{row.name}`†" if is_provided else f"`{row.name}`"


def code(names):
    return ", ".join(f"`{name}`" for name in sorted(names))


def differences(group):
    """Return the lines of a table. Names with the same description share a line."""
    labels = defaultdict(list)
    for row in group:
        if description := describe(row):
            labels[description].append(label(row))
    return [(", ".join(names), description) for description, names in labels.items()]


def aliases(group):
    """Return a sentence with the exceptions that have another name in zmesh, or "" if there are none."""
    pairs = [f"`{row.name}` (`{row.alias}`)" for row in group if row.alias not in ("", row.name)]
    return f"These are aliases of the classes in parentheses: {', '.join(pairs)}." if pairs else ""


def page():
    """Return the page, whose part up to the marker is written by hand."""
    blocks = [
        PAGE.read_text().partition(MARKER)[0] + MARKER,
        "\n".join(f"- `{owner}`: {code(ADDED[owner])}" for owner in sorted(ADDED)),
        f"These module paths give the corresponding names of zmesh: {code(MODULES)}.",
    ]
    for section, in_section in itertools.groupby(rows(), lambda row: row.section):
        group = list(in_section)
        if lines := differences(group):
            blocks += [f"## {section}", aliases(group), table(("Ray", "In zmesh"), lines)]
    return "\n\n".join(filter(None, blocks)) + "\n"
