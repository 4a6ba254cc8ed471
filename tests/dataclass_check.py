"""Checks that no class uses a feature that zmesh's `dataclass` lacks. Doing so at import would slow every start."""

import importlib
import re
from pathlib import Path
from typing import Any, ClassVar

from zmesh._base import dataclass as module
from zmesh._base.dataclass import _MISSING, _Field, _fields


def _is_pseudo_field(annotation: Any) -> bool:
    if isinstance(annotation, str):
        return "ClassVar" in annotation or "InitVar" in annotation or "KW_ONLY" in annotation
    origin = getattr(annotation, "__origin__", annotation)
    return origin is ClassVar or getattr(origin, "__module__", None) == "dataclasses"  # InitVar or KW_ONLY


def check(cls: type[Any], *, eq: bool = True, frozen: bool = False, **_: bool) -> None:
    """Raise TypeError if the class uses a feature that the standard decorator would handle differently."""
    problems = []
    for name, annotation in cls.__annotations__.items():
        value = vars(cls).get(name, _MISSING)
        if _is_pseudo_field(annotation):
            problems.append(f"the annotation of {name}")
        if value is _MISSING:
            continue
        if type(value) is _Field:
            if not value.init and (value.default is not _MISSING or value.default_factory is not _MISSING):
                problems.append(f"init=False with a default for {name}")
            value = value.default
        elif type(value).__module__ == "dataclasses":
            problems.append(f"dataclasses.field for {name}, instead of the `field` of {module.__name__}")
        if type(value).__hash__ is None:
            problems.append(f"the mutable default of {name}")
    generated = ["__init__", *(("__eq__", "__hash__") if eq else ())]
    generated += ("__setattr__", "__delattr__", "__getstate__", "__setstate__") if frozen else ()
    problems += [f"its own {name}" for name in generated if name in cls.__dict__]
    for base in cls.__mro__[1:-1]:
        if "__dataclass_fields__" in vars(base) and base not in _fields:
            problems.append(f"the base {base.__name__}")
    if problems:
        raise TypeError(f"{cls.__qualname__}: {', '.join(problems)}: not supported; use dataclasses.dataclass")


def check_all() -> int:
    """Import the modules that use the decorator, and return the number of classes checked. Needs a new process."""
    assert not _fields
    original, root = module.dataclass, Path(__file__).parent.parent
    module.dataclass = lambda **options: lambda cls: check(cls, **options) or original(**options)(cls)
    for folder, package in (root / "zmesh", "zmesh"), (root / "cli", "zmesh_cli"):
        for path in folder.rglob("*.py"):
            if re.search(r"_base\.dataclass import|@message\(", path.read_text()):
                name = ".".join([package, *path.relative_to(folder).with_suffix("").parts])
                importlib.import_module(name.removesuffix(".__init__"))
    return len(_fields)


if __name__ == "__main__":
    print(check_all())
