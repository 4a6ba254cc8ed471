"""The public surface that needs no running mesh: import paths, signatures, options, commands and flags.

A name is public if the user documentation mentions it or a public module exports it. Entries have the form
`module:name.member`, always with the documented path, so internal modules may move.
"""

import contextlib
import dataclasses
import enum
import importlib
import importlib.metadata
import importlib.util
import inspect
import re
import sys
import types
from pathlib import Path
from unittest import mock

import click

import zmesh
from tests import ray_table

INTERNAL = re.compile(
    r"zmesh\.(core|runtime|wire|local|web|options|runs|memo|jobs|watch|lifecycle|data\.engine)\b|\._(?!_)"
)
PUBLIC_ROOTS = {
    "zmesh",
    *(f"zmesh.{name}" for name in ("air", "data", "exceptions", "job_submission", "rl", "serve", "testing", "train")),
    *(f"zmesh.{name}" for name in ("tune", "util", "runtime_context.RuntimeContext")),
}
INTERNAL_PAGES = ("changelog", "design", "glossary", "membership", "performance", "protocol")
PROTOCOLS = {f"__{name}__" for name in ("call", "iter", "next", "aiter", "anext", "await", "enter", "exit")}
PROTOCOLS |= {"__len__", "__getitem__", "__contains__"}
REMOTE_FUNCTION = "a remote function"  # in place of a module: users get these objects without importing their class

# What takes its options as **keywords, which a signature does not show.
OPTION_TAKERS = {
    "task": lambda **options: zmesh.remote(**options)(lambda: 0),
    "task.options": lambda **options: zmesh.remote(lambda: 0).options(**options),
    "actor": lambda **options: zmesh.remote(**options)(type("A", (), {"f": lambda self: 0})),
    "actor.options": lambda **options: zmesh.remote(type("A", (), {"f": lambda self: 0})).options(**options),
    "method": lambda **options: zmesh.method(**options)(lambda self: 0),
    "deployment": lambda **options: zmesh.serve.deployment(**options)(type("A", (), {})),
}
SAMPLE_VALUES = (1, True, "a", {}, [], "detached", "SPREAD", None)


class MissingPackageError(Exception):
    """A module of zmesh cannot be imported, because a third-party package is not installed."""


# Looking up and describing names.


def load(module):
    try:
        return importlib.import_module(module)
    except ImportError as error:
        if error.name and not error.name.startswith("zmesh"):
            raise MissingPackageError(module) from None
        raise


def field_names(cls):
    return [field.name for field in dataclasses.fields(cls)] if dataclasses.is_dataclass(cls) else []


def find(entry):
    module, _, path = entry.partition(":")
    thing = type(zmesh.remote(lambda: 0)) if module == REMOTE_FUNCTION else load(module)
    for name in filter(None, path.split(".")):
        if isinstance(thing, type) and not hasattr(thing, name) and name in field_names(thing):
            return property()
        thing = getattr(thing, name)
    return thing


def is_in_source(entry):
    """Return whether the source of a module that cannot be imported contains the name of an entry."""
    module, _, name = entry.partition(":")
    path = Path(zmesh.__file__).parent.parent / module.replace(".", "/")
    files = [file for file in (path.with_suffix(".py"), path / "__init__.py") if file.exists()]
    return bool(files) and bool(re.search(rf"\b{name.partition('.')[0]}\b", files[0].read_text()))


def is_ours(thing):
    return str(getattr(thing, "__module__", "")).startswith("zmesh")


def describe_default(value):
    if value is inspect.Parameter.empty:
        return "required"
    return repr(value) if value is None or type(value) in (bool, int, float, str) else "other"


def describe(thing):
    if isinstance(thing, types.ModuleType):
        return {}
    if isinstance(thing, enum.Enum):
        return {"value": describe_default(thing.value)}
    found = {"callable": True} if callable(thing) else {}
    if isinstance(thing, type):
        found["class"] = True
        if issubclass(thing, BaseException):
            found["bases"] = sorted(base.__name__ for base in thing.__mro__[1:-1] if base.__name__[0] != "_")
    if callable(thing) and is_ours(thing) and not isinstance(thing, enum.EnumMeta):
        with contextlib.suppress(TypeError, ValueError):
            parameters = [one for one in inspect.signature(thing).parameters.values() if one.name != "self"]
            found["parameters"] = [[one.name, one.kind.name, describe_default(one.default)] for one in parameters]
        if inspect.iscoroutinefunction(thing):
            found["async"] = True
    return found


def accepts(taker, option, value):
    try:
        OPTION_TAKERS[taker](**{option: value})
    except Exception:
        return False
    return True


def record_commands():
    """Return {command or flag: what it takes}."""
    (script,) = set(importlib.metadata.entry_points(group="console_scripts", name="zmesh"))
    with (
        mock.patch.object(click.Command, "main", autospec=True, side_effect=SystemExit) as main,
        mock.patch.object(sys, "argv", ["zmesh", "--help"]),
        contextlib.suppress(SystemExit),
    ):
        script.load()()  # finds the root command, wherever it is defined
    found, todo = {}, [("zmesh", main.call_args.args[0])]
    for path, command in todo:
        arguments = [one for one in command.params if isinstance(one, click.Argument)]
        options = [one for one in command.params if one not in arguments]
        found[path] = {
            "least": sum(max(one.nargs, 1) for one in arguments if one.required),
            "most": sum(one.nargs if one.nargs > 0 else 1000 for one in arguments),
            "required": sorted(one.opts[0] for one in options if one.required),
        }
        for one in options:
            for flag in (*one.opts, *one.secondary_opts):
                found[f"{path} {flag}"] = {
                    "values": 0 if one.is_flag or one.count else one.nargs,
                    "repeatable": one.multiple,
                    "choices": sorted(map(str, getattr(one.type, "choices", ()))),
                    "default": describe_default(one.default),
                }
        if isinstance(command, click.Group):
            context = click.Context(command)
            todo += [(f"{path} {name}", command.get_command(context, name)) for name in command.list_commands(context)]
    return found


# Comparing. Each function returns why a use that was valid may no longer be, or "".


def name_change(entry, old):
    try:
        new = describe(find(entry))
    except MissingPackageError:
        return "" if is_in_source(entry) else "is gone"
    except AttributeError, ImportError:
        return "is gone"
    for key in ("callable", "class", "value", "async"):
        if key in old and old[key] != new.get(key):
            return f"{key} was {old[key]}"
    if lost := set(old.get("bases", ())) - set(new.get("bases", ())):
        return f"is no longer a {min(lost)}"
    return signature_change(old["parameters"], new["parameters"]) if "parameters" in old.keys() & new.keys() else ""


def signature_change(old, new):
    by_name = {name: (index, kind, default) for index, (name, kind, default) in enumerate(new)}
    positional = [name for name, kind, _ in new if kind.startswith("POSITIONAL")]
    known = set()
    for index, (old_name, kind, default) in enumerate(old):
        name = positional[index] if kind == "POSITIONAL_ONLY" and index < len(positional) else old_name
        known.add(name)
        if kind.startswith("VAR"):
            if all(new_kind != kind for _, new_kind, _ in new):
                return f"*{name} is gone"
        elif kind == "POSITIONAL_ONLY" or not name.startswith("_"):
            if name not in by_name:
                return f"{name} is gone"
            new_index, new_kind, new_default = by_name[name]
            if kind.startswith("POSITIONAL") and (new_index != index or not new_kind.startswith("POSITIONAL")):
                return f"{name} has another position"
            if new_kind == "POSITIONAL_ONLY" != kind:
                return f"{name} can no longer be passed by name"
            if default not in ("required", new_default) and (default != "other" or new_default == "required"):
                return f"the default of {name} was {default}, and is {new_default}"
    required = [name for name, kind, default in new if default == "required" and not kind.startswith("VAR")]
    return next((f"{name} is newly required" for name in required if name not in known), "")


def option_change(entry, values):
    refused = [value for value in values if not accepts(*entry.split(), value)]
    return f"refuses {refused}" if refused else ""


def command_change(old, new):
    if new is None:
        return "is gone"
    if "least" in old:
        fits = new["least"] <= old["least"] and new["most"] >= old["most"] and {*new["required"]} <= {*old["required"]}
        return "" if fits else "takes other arguments"
    if old["values"] != new["values"] or old["repeatable"] > new["repeatable"]:
        return "takes other values"
    if new["choices"] and not (old["choices"] and {*old["choices"]} <= {*new["choices"]}):
        return "has fewer choices"
    is_literal = {old["default"], new["default"]}.isdisjoint({"other", "None"})  # others are computed at run time
    return f"the default was {old['default']}" if is_literal and old["default"] != new["default"] else ""


# Recording.


def user_documentation(root):
    pages = [
        page
        for page in root.glob("docs/**/*.md")
        if page.parent.name != "internals" and page.stem not in INTERNAL_PAGES
    ]
    text = "\n".join(path.read_text() for path in [root / "README.md", *pages, *root.glob("docs/examples/*.py")])
    lines = [line for line in text.splitlines() if "| **Absent.**" not in line]
    # The appendix on Ray leaves out the names that work as in Ray, but promises them too.
    lines += [f"`{row.name}`" for row in ray_table.rows() if row.name and row.status != "absent"]
    return "\n".join(lines)


def is_submodule(parent, name):
    try:
        exists = importlib.util.find_spec(f"{parent}.{name}") is not None
    except ImportError:
        return False
    return exists and isinstance(getattr(load(parent), name, sys), types.ModuleType)  # a function may hide it


def entries_along(dotted):
    """Return the entries of the modules in a dotted name, and of the first part that is not a module."""
    module, *rest = dotted.split(".")
    entries = []
    with contextlib.suppress(MissingPackageError):
        while rest and is_submodule(module, rest[0]):
            module = f"{module}.{rest.pop(0)}"
            entries.append(f"{module}:")
        entries += [f"{module}:{name}" for name in rest[:1]]
    return entries


def dotted_names_in(text):
    names = {"zmesh" + rest for rest in re.findall(r"(?<![\w./])(?:zmesh|ray)((?:\.\w+)+)", text)}
    names |= {"zmesh." + one for one in re.findall(r"(?<![\w./])((?:tune|train|serve|rl)(?:\.\w+)+)", text)}
    for module, imported in re.findall(r"from (?:zmesh|ray)((?:\.\w+)*) import \(?([\w, ]+)", text):
        names |= {f"zmesh{module}.{name.split()[0]}" for name in imported.split(",") if name.strip()}
    return names


def is_public_member(cls, name, words, in_reference):
    """Return whether a page mentions a member, or the generated reference shows its docstring."""
    if name.startswith("_"):
        return name in PROTOCOLS
    member = inspect.getattr_static(cls, name, None)
    is_listed = in_reference and (callable(member) or isinstance(member, property | classmethod))
    return name in words or isinstance(cls, enum.EnumMeta) or (is_listed and bool(inspect.getdoc(getattr(cls, name))))


def record_names(text):
    words = set(re.findall(r"(?:[`.]|import |:members: |[(,] ?(?=\w+=))(\w\w+)", text))
    reference = PUBLIC_ROOTS | set(re.findall(r"auto(?:module|class):: (zmesh[\w.]*)", text))
    todo = ["zmesh:", f"{REMOTE_FUNCTION}:"]
    todo += [entry for dotted in PUBLIC_ROOTS | dotted_names_in(text) for entry in entries_along(dotted)]
    found = {}
    for entry in todo:
        if entry in found or INTERNAL.search(entry.replace(":", ".")):
            continue
        try:
            thing = find(entry)
        except MissingPackageError:
            found |= {entry: {}} if is_in_source(entry) else {}
            continue
        except AttributeError, ImportError:
            continue  # the documentation mentions it as something that zmesh lacks
        module, _, name = entry.partition(":")
        found[entry] = {} if entry == f"{REMOTE_FUNCTION}:" else describe(thing)
        if isinstance(thing, types.ModuleType) and not name:
            own = [key for key, value in vars(thing).items() if getattr(value, "__module__", "") == module]
            mentioned = [key for key in own if key in words or module == "zmesh.exceptions"]
            for exported in getattr(thing, "__all__", None) or mentioned:
                todo += entries_along(f"{module}.{exported}")
        elif isinstance(thing, type) and is_ours(thing) and "." not in name:
            members = {key for base in thing.__mro__ if is_ours(base) for key in vars(base)} | set(field_names(thing))
            in_reference = module in reference or f"{module}.{name}" in reference
            public = [key for key in members if is_public_member(thing, key, words, in_reference)]
            todo += [f"{entry}.{key}".replace(":.", ":") for key in public]
    return found


def record_options(text):
    """Return {taker and option: the sample values that it accepts}, trying each keyword of the documentation."""
    words = set(re.findall(r"[`(, ]([a-z][a-z_]+)[`=]", text))
    takers = [taker for taker in OPTION_TAKERS if not accepts(taker, "no_such_option", 1)]
    found = {f"{t} {word}": [one for one in SAMPLE_VALUES if accepts(t, word, one)] for t in takers for word in words}
    return {entry: values for entry, values in found.items() if values}
