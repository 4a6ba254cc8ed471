"""Generates docs/reference/ray-api.md from the compatibility table. `python -m tests.test_docs` writes the page."""

import itertools
import tomllib
from typing import NamedTuple

from tests.cli_reference import table
from zmesh.as_ray._check import TABLE
from zmesh.as_ray._table import ADVICE, ATTRIBUTES, MODULES, NAMES

INTRODUCTION = """\
<!-- Generated from zmesh/as_ray/compatibility.toml by `python -m tests.test_docs`. Do not edit. -->

# Ray API compatibility

This appendix to the [migration guide](../start/coming-from-ray.md) lists each name or behavior of Ray.
`ray.x` is `zmesh.x`, and Ray's exceptions are in `zmesh.exceptions`. A test checks the Python names, and the arguments
and defaults shown, against zmesh's code. Another compares the decisions of Tune's schedulers and stoppers, and the
distributions of its samplers, with those of Ray 2.61. See also the [ignored options](../reference/ignored-options.md).

- **Same**: it works as in Ray, with the arguments and defaults shown. A note gives any limits or additions.
- **Different**: the note says how.
- **Absent**: the note says what to use instead.
- **Extra**: only zmesh has it."""

STAND_IN = """\
[`zmesh as-ray`](../start/as-ray.md) also provides the private and legacy names that libraries import. They do only
what those libraries need, and some do nothing. It adds or replaces these names:"""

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
    parts = ["Same." if row.status == "same" else f"**{row.status.capitalize()}.**"]
    if row.alias not in ("", row.name):
        parts.append(f"An alias of `{row.alias}`.")
    parts.append(row.note or (advice(row.name) if row.status == "absent" else ""))
    if row.status == "absent" and any(f"{name}.".startswith(f"{row.name}.") for name in PROVIDED):
        parts.append("See also [the stand-in](#names-under-zmesh-as-ray).")
    return " ".join(filter(None, parts))


def code(names):
    return ", ".join(f"`{name}`" for name in sorted(names))


def merged(group):
    """Return the lines of a table. Adjacent names with the same description share a line."""
    return [
        (topic or ", ".join(f"`{row.name}`" for row in alike), description)
        for (topic, description), alike in itertools.groupby(group, lambda row: (row.topic, describe(row)))
    ]


def page():
    blocks = [INTRODUCTION]
    for section, group in itertools.groupby(rows(), lambda row: row.section):
        blocks += [f"## {section}", table(("Ray", "In zmesh"), merged(group))]
    blocks += [
        "## Names under zmesh as-ray",
        STAND_IN,
        table(("Module or class", "Names"), [(f"`{owner}`", code(ADDED[owner])) for owner in sorted(ADDED)]),
        f"These module paths give the corresponding names of zmesh: {code(MODULES)}.",
    ]
    return "\n\n".join(blocks) + "\n"
