"""Virtual environments that hold only some of the installed packages, linked rather than installed."""

import configparser
import importlib.metadata
import sys
import venv
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from tests.warning_check import install_recorder

ROOT = Path(__file__).resolve().parent.parent


def requirements_of(extra):
    """Return what setup.cfg requires for an extra, or for "" the core dependencies."""
    setup = configparser.ConfigParser()
    setup.read(ROOT / "setup.cfg")
    text = setup["options.extras_require"][extra] if extra else setup["options"]["install_requires"]
    lines = [line for line in text.splitlines() if line]
    return [line for line in lines if not (marker := Requirement(line).marker) or marker.evaluate()]


def distributions(requirements):
    """Return the installed distributions that pip would install for some requirements. Skip if one is missing."""
    found, todo = {}, [Requirement(one) for one in requirements]
    while todo:
        wanted = todo.pop()
        for extra in ("", *wanted.extras):
            if (wanted.name, extra) not in found:
                distribution = next(importlib.metadata.distributions(name=wanted.name), None)
                found[wanted.name, extra] = distribution or pytest.importorskip(wanted.name.replace("-", "_"))
                needed = map(Requirement, distribution.requires or ())
                todo += [one for one in needed if not one.marker or one.marker.evaluate({"extra": extra})]
    return list(found.values())


def link_packages(wanted, folder):
    """Make a virtual environment with the core dependencies and `wanted`, and return its site-packages.

    Args:
        wanted: requirements, or extras of zmesh in brackets, such as "[data]".
    """
    requirements = requirements_of("")
    for one in wanted:
        requirements += requirements_of(one.strip("[]")) if one.startswith("[") else [one]
    venv.create(folder, symlinks=True)
    packages = folder / f"lib/python3.{sys.version_info.minor}{sys.abiflags}/site-packages"
    install_recorder(packages)
    if emulation := sys.modules.get("like_macos"):  # see tests/portable/emulation.py
        (packages / "like_macos.py").symlink_to(emulation.__file__)
        (packages / "like_macos.pth").write_text("import like_macos\n")
    for distribution in distributions(requirements):
        for top in {file.parts[0] for file in distribution.files} - {"..", "__pycache__"}:
            if not (packages / top).is_symlink():
                (packages / top).symlink_to(distribution.locate_file(top))
    return packages


def python_with(wanted, folder):
    """Return a Python that can import this checkout, its core dependencies and `wanted`, and nothing else."""
    packages = link_packages(wanted, folder)
    (packages / "zmesh").symlink_to(ROOT / "zmesh")
    (packages / "zmesh_cli").symlink_to(ROOT / "cli")
    return folder / "bin/python"
