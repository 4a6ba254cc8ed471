"""Makes the files from which hosts install the packages that no index has: zmesh, local packages and private ones."""

import base64
import csv
import hashlib
import importlib.util
import io
import os
import re
import subprocess
import sys
import tarfile
import tempfile
import zipfile
from collections.abc import Callable, Iterable
from importlib.metadata import Distribution
from pathlib import Path

from zmesh._base.dataclass import dataclass
from zmesh._base.urls import redact
from zmesh._install.indexes import Indexes
from zmesh._version import __version__
from zmesh.exceptions import ConfigError

Contents = dict[str, Path | bytes]  # {name in the wheel: the file, or its content}

_INSTALLER_FILES = re.compile(r"[^/]+\.dist-info/(INSTALLER|REQUESTED|RECORD.*|direct_url\.json|uv_\w+\.json)")


@dataclass(slots=True, frozen=True)
class Archive:
    """A wheel or a source distribution.

    Attributes:
        key: DIGEST/FILENAME, where the digest changes with the content.
        write: Writes it to a path. Most archives are never needed, so this happens on demand.
    """

    key: str
    write: Callable[[Path], object]


def digest(parts: Iterable[bytes]) -> str:
    """Return a short digest of a sequence of byte strings."""
    return hashlib.sha256(b"".join(hashlib.sha256(part).digest() for part in parts)).hexdigest()[:16]


def of_zmesh() -> Archive:
    """Pack the zmesh that is running. Its source may be gone, and the metadata of an editable one may be outdated."""
    info = f"zmesh-{__version__}.dist-info"
    contents: Contents = {
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: zmesh\nVersion: {__version__}\n".encode(),
        f"{info}/WHEEL": b"Wheel-Version: 1.0\nGenerator: zmesh\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        f"{info}/entry_points.txt": b"[console_scripts]\nzmesh = zmesh_cli:run\n",
    }
    if installed := next(iter(Distribution.discover(name="zmesh")), None):
        lines = [f"Provides-Extra: {extra}\n" for extra in installed.metadata.get_all("Provides-Extra") or ()]
        lines += [f"Requires-Dist: {requirement}\n" for requirement in installed.requires or ()]
        contents[f"{info}/METADATA"] = _read(contents[f"{info}/METADATA"]) + "".join(lines).encode()
    for package in ("zmesh", "zmesh_cli"):
        spec = importlib.util.find_spec(package)
        assert spec is not None
        top = Path(str(spec.origin)).parent
        for path in top.rglob("*"):
            name = path.relative_to(top)
            if path.is_file() and not any(part == "__pycache__" or part.startswith(".") for part in name.parts):
                contents[f"{package}/{name}"] = path
    key = f"{_digest_of(contents)}/zmesh-{__version__}-py3-none-any.whl"
    return Archive(key, lambda path: _write_wheel(path, contents))


def tag_of(distribution: Distribution) -> str:
    """Return the tag of the wheel that a package was installed from, such as py3-none-any, or "" if it is unknown."""
    tags = re.findall(r"^Tag: *(\S+)-(\S+)-(\S+)", distribution.read_text("WHEEL") or "", re.MULTILINE)
    return "-".join(".".join(sorted(set(parts))) for parts in zip(*tags, strict=True))


def of_installed(distribution: Distribution, *, is_local: bool) -> Archive:
    """Pack a package's installed files. Only the files of a local package are read to see whether it has changed."""
    stem = f"{re.sub(r'[-_.]+', '_', distribution.name)}-{distribution.version}"
    record = distribution.read_text("RECORD") or ""
    content = _digest_of(_installed_files(distribution)) if is_local else digest([record.encode()])
    key = f"{content}/{stem}-{tag_of(distribution)}.whl"
    return Archive(key, lambda path: _write_wheel(path, _installed_files(distribution)))


def _installed_files(distribution: Distribution) -> Contents:
    names = [row[0] for row in csv.reader((distribution.read_text("RECORD") or "").splitlines()) if row]
    info = next(name for name in names if re.fullmatch(r"[^/]+\.dist-info/METADATA", name))
    data = info.replace(".dist-info/METADATA", ".data")
    generated = {entry.name for entry in distribution.entry_points if entry.group.endswith("_scripts")}
    contents: Contents = {}
    for name in names:
        path = Path(str(distribution.locate_file(name)))
        if "__pycache__/" in name or _INSTALLER_FILES.fullmatch(name) or not path.is_file():
            continue
        in_prefix = re.sub(r"^(\.\./)+", "", name)
        if in_prefix == name:
            contents[name] = path
        elif not in_prefix.startswith("bin/"):
            contents[f"{data}/data/{in_prefix}"] = path
        elif path.name not in generated:
            # The installer has replaced `#!python` with this machine's interpreter, in one of two forms.
            shebang = rb"\A#!(.*python.*|/bin/sh\n'''exec' .*\n' ''')\n"
            contents[f"{data}/scripts/{path.name}"] = re.sub(shebang, b"#!python\n", path.read_bytes())
    return contents


def of_project(directory: str, uv: str, indexes: Indexes, scratch: Path) -> tuple[Archive, Archive | None]:
    """Build a project. Return its wheel, and its source distribution if it has a usable one.

    Raises:
        ConfigError: The build failed.
    """
    try:  # a wheel that is built from the source distribution contains nothing that earlier builds have left behind
        output = _build(directory, [], uv, indexes, scratch)
    except ConfigError:
        output = _build(directory, ["--wheel"], uv, indexes, scratch)
    wheel, source = next(output.glob("*.whl")), next(output.glob("*.tar.gz"), None)
    contents: Contents
    if source is None or wheel.name.endswith("-any.whl"):
        with zipfile.ZipFile(wheel) as archive:
            contents = {name: archive.read(name) for name in archive.namelist()}
    else:  # a compiler gives another result each time
        with tarfile.open(source) as tar:
            contents = {member.name: file.read() for member in tar if (file := tar.extractfile(member))}
    content = _digest_of(contents)
    built = Archive(f"{content}/{wheel.name}", wheel.rename)
    return built, Archive(f"{content}/{source.name}", source.rename) if source else None


def source_of_project(directory: str, uv: str, indexes: Indexes, installed: Archive) -> Archive:
    """Return the source distribution of a project that was installed as `installed`. It is built on demand."""

    def write(path: Path) -> None:
        next(_build(directory, ["--sdist"], uv, indexes, path.parent).glob("*.tar.gz")).rename(path)

    return Archive("-".join(installed.key.split("-")[:2]) + ".tar.gz", write)


def _build(directory: str, options: list[str], uv: str, indexes: Indexes, scratch: Path) -> Path:
    output = tempfile.mkdtemp(dir=scratch)
    command = [uv, "build", *options, "--python", sys.executable, "--out-dir", output, directory]
    command += ["--no-index"] * indexes.no_index
    variables = {"UV_SYSTEM_CERTS": "1"} | os.environ | indexes.variables
    process = subprocess.run(command, env=variables, capture_output=True, text=True, errors="replace", check=False)
    if process.returncode:
        reason = redact("\n".join(process.stderr.splitlines()[-15:]))
        raise ConfigError(f"the package in {directory} cannot be built: repair or uninstall it. uv reported:\n{reason}")
    return Path(output)


def _read(source: Path | bytes) -> bytes:
    return source if isinstance(source, bytes) else source.read_bytes()


def _digest_of(contents: Contents) -> str:
    return digest(part for name in sorted(contents) for part in (os.fsencode(name), _read(contents[name])))


def _write_wheel(path: Path, contents: Contents) -> None:
    record_name = next(name for name in contents if re.fullmatch(r"[^/]+\.dist-info/WHEEL", name))[:-5] + "RECORD"
    record = io.StringIO()
    rows = csv.writer(record, lineterminator="\n")
    with zipfile.ZipFile(path, "w") as archive:
        for name, source in contents.items():
            content, member = _read(source), zipfile.ZipInfo(name)
            is_executable = os.access(source, os.X_OK) if isinstance(source, Path) else ".data/scripts/" in name
            member.external_attr = (0o100755 if is_executable else 0o100644) << 16
            archive.writestr(member, content, zipfile.ZIP_DEFLATED, compresslevel=1)
            checksum = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=").decode()
            rows.writerow([name, f"sha256={checksum}", len(content)])
        rows.writerow([record_name, "", ""])
        archive.writestr(record_name, record.getvalue())
