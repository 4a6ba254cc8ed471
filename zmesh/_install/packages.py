"""Lists the packages of this environment, and the sources from which a host can install each of them."""

import json
import os
import re
import sys
from importlib.metadata import Distribution, distributions
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

from zmesh._base.dataclass import dataclass, field
from zmesh._install import wheels
from zmesh._install.build import Package, Source, code_digest, normalize
from zmesh._install.indexes import Indexes
from zmesh._version import __version__

_VERSION = re.compile(r"(?i)v?(\d+!)?\d+(\.\d+)*([-_.]?(a|b|c|rc|alpha|beta|pre|post|dev)[-_.]?\d*)*(\+[\w.-]+)?")


@dataclass(slots=True)
class Inventory:
    """The packages of this environment.

    Attributes:
        same_platform: What to install on a host with this machine's operating system and processor.
        other_platform: What to install on any other host.
        archives: The files that these refer to, by key.
        notes: What cannot be reproduced on any host.
        conda_urls: The packages of this conda environment, as `conda list --explicit --md5` lists them.
        conda_programs: Those of them that are programs, and that no other package depends on.
    """

    same_platform: list[Package] = field(default_factory=list)
    other_platform: list[Package] = field(default_factory=list)
    archives: dict[str, wheels.Archive] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    conda_urls: list[str] = field(default_factory=list)
    conda_programs: list[str] = field(default_factory=list)

    def add(self, name: str, version: str, same: list[Source], other: list[Source] | None, manager: str = "") -> None:
        """Add a package with its sources for each kind of host. `other` is None if it runs on any platform."""
        package = Package(name=name, version=version, sources=same, manager=manager, is_optional=bool(manager))
        self.same_platform.append(package)
        self.other_platform.append(package if other is None else {**package, "sources": other, "is_optional": True})

    def source_of(self, archive: wheels.Archive) -> Source:
        """Register an archive, and return the source that refers to it."""
        self.archives[archive.key] = archive
        return Source(kind="archive", location=archive.key)


def take_inventory(uv: str, indexes: Indexes, scratch: Path) -> Inventory:
    """List the packages that this interpreter can import. Editable ones are built, in `scratch`.

    Raises:
        ConfigError: An editable package cannot be built.
    """
    inventory = Inventory()
    inventory.add("zmesh", __version__, [inventory.source_of(wheels.of_zmesh())], None)
    conda_directories, inventory.conda_programs = _read_conda_records()
    inventory.conda_urls = _conda_urls()
    for name, distribution in sorted(_importable_distributions().items()):
        origin = json.loads(distribution.read_text("direct_url.json") or "{}")
        directory = _project_directory(distribution, origin)
        if manager := _manager_of(distribution, conda_directories):
            # Only wheels: an unrelated project may have this name on the index, and a build would run its code.
            inventory.add(name, distribution.version, _pins(name, distribution.version, "wheel"), None, manager)
        elif origin.get("dir_info", {}).get("editable") or (directory and not origin):
            if not directory:
                inventory.notes.append(f"{name} cannot be reproduced: it is editable, and its project is gone")
                continue
            wheel, source = wheels.of_project(directory, uv, indexes, scratch)
            other = [inventory.source_of(source)] if source else []
            version, is_pure = wheel.key.split("-")[1], wheel.key.endswith("-any.whl")
            inventory.add(name, version, [inventory.source_of(wheel)], None if is_pure else other)
        elif origin:
            wheel = wheels.of_installed(distribution, is_local=True)
            copy, other = inventory.source_of(wheel), _remote_sources(name, origin)
            is_pure = wheels.tag_of(distribution).endswith("-any")
            if directory and not is_pure:
                other = [inventory.source_of(wheels.source_of_project(directory, uv, indexes, wheel))]
            inventory.add(name, distribution.version, [copy], None if is_pure else other)
        else:
            _add_from_index(inventory, name, distribution)
    return inventory


def _importable_distributions() -> dict[str, Distribution]:
    """Return the installed distributions other than zmesh, by their normalized names."""
    installed: dict[str, Distribution] = {}
    stand_ins = Path(__file__).parents[1] / "as_ray" / "site"
    for distribution in distributions(path=[path for path in sys.path if Path(path) != stand_ins]):
        if _has_name(distribution):
            installed.setdefault(normalize(distribution.name), distribution)  # the first one is imported
    installed.pop("zmesh", None)
    return installed


def _add_from_index(inventory: Inventory, name: str, distribution: Distribution) -> None:
    copy = inventory.source_of(wheels.of_installed(distribution, is_local=False))
    is_pure = wheels.tag_of(distribution).endswith("-any")
    pins = _pins(name, distribution.version, "index")
    # A package from a local index has no origin either, so a namesake is never built, and is recognized.
    exact = [Source(kind="wheel", location=pin["location"], code=code_digest(distribution)) for pin in pins[:1]]
    inventory.add(name, distribution.version, [*exact, copy, *pins[1:]], None if is_pure else pins)


def _has_name(distribution: Distribution) -> bool:
    """Return False for the remains of an interrupted installation."""
    text = distribution.read_text("METADATA") or distribution.read_text("PKG-INFO") or distribution.read_text("")
    return re.search(r"^Name: ", text or "", re.MULTILINE) is not None


def _pins(name: str, version: str, kind: str) -> list[Source]:
    """Return the exact version, and then the version without a local label such as +cpu."""
    versions = dict.fromkeys([version, version.partition("+")[0]]) if _VERSION.fullmatch(version) else {}
    return [Source(kind=kind, location=f"{name}=={pinned}") for pinned in versions]


def _remote_sources(name: str, origin: dict[str, Any]) -> list[Source]:
    """Return the URL that a package was installed from, if a host can build it from there."""
    url = origin["url"]
    if url.startswith("file:") or url.endswith(".whl"):
        return []
    if vcs := origin.get("vcs_info"):
        url = f"{vcs['vcs']}+{url}@{vcs['commit_id']}"
    subdirectory = f"#subdirectory={origin['subdirectory']}" if "subdirectory" in origin else ""
    return [Source(kind="index", location=f"{name} @ {url}{subdirectory}")]


def _project_directory(distribution: Distribution, origin: dict[str, Any]) -> str:
    """Return the directory of the project that a package was installed from, or "" if there is none."""
    if "dir_info" in origin:
        candidates = [Path(unquote(urlsplit(origin["url"]).path), origin.get("subdirectory", ""))]
    elif not origin and distribution.read_text("SOURCES.txt"):  # `setup.py develop` leaves the metadata in the project
        top = Path(str(distribution.locate_file(""))).absolute()
        candidates = [] if top.name.endswith("-packages") else [top, top.parent]
    else:
        candidates = []
    files = ("pyproject.toml", "setup.py")
    return next((str(path) for path in candidates if any((path / name).is_file() for name in files)), "")


def _manager_of(distribution: Distribution, conda_directories: set[str]) -> str:
    """Return who manages a package whose files cannot be copied to another host, or "" if they can."""
    installer = (distribution.read_text("INSTALLER") or "").strip()
    metadata = os.path.realpath(getattr(distribution, "_path", ""))
    if installer == "conda" or metadata in conda_directories:
        return "conda"
    if installer in ("debian", "dpkg", "rpm") or metadata.startswith(("/usr/lib/python", "/usr/lib64/python")):
        return "the system"
    if (distribution.read_text("RECORD") and wheels.tag_of(distribution)) or _project_directory(distribution, {}):
        return ""
    return "another installer"


def from_conda() -> tuple[list[str], list[str]]:
    """Return the names of the Python distributions and of the programs that conda has put into this environment."""
    directories, programs = _read_conda_records() if sys.prefix == sys.base_prefix else (set(), [])
    return sorted(normalize(os.path.basename(path).partition("-")[0]) for path in directories), programs


def _conda_urls() -> list[str]:
    records = [json.loads(path.read_bytes()) for path in sorted(Path(sys.prefix, "conda-meta").glob("*.json"))]
    if not all(record.get("url") for record in records):
        return []
    unvisited, urls = {record["name"]: record for record in records}, []

    def visit(name: str) -> None:  # packages are linked in this order, and their scripts may need their dependencies
        if (record := unvisited.pop(name, None)) is not None:
            for requirement in record.get("depends", ()):
                if (name, requirement.split()[0]) != ("python", "pip"):
                    visit(requirement.split()[0])
            urls.append(f"{record['url']}#{record['md5']}" if record.get("md5") else record["url"])

    for record in records:
        visit(record["name"])
    return urls


def _read_conda_records() -> tuple[set[str], list[str]]:
    """Return the metadata directories of conda's Python packages, and its programs that nothing depends on."""
    directories, others, needed = set(), set(), {"python"}
    for path in Path(sys.base_prefix, "conda-meta").glob("*.json"):
        record = json.loads(path.read_bytes())
        matches = [re.match(r".*?-packages/[^/]+\.(dist|egg)-info", name) for name in record.get("files", ())]
        own = {os.path.realpath(os.path.join(sys.base_prefix, name)) for name in {m[0] for m in matches if m}}
        directories |= own
        others |= {record["name"] for name in record.get("files", ()) if not own and name.startswith("bin/")}
        needed |= {requirement.split()[0] for requirement in record.get("depends", ())}
    return directories, sorted(others - needed) if sys.prefix == sys.base_prefix else []
