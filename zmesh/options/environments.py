"""Runtime environments (`runtime_env=`): the variables, files, modules and packages that tasks find.

They are checked, merged and packed here. A directory becomes a zip, which is the same for the same files.
runtime/session/environments.py shares the zips, and runtime/worker/environments.py unpacks them.
"""

import contextlib
import io
import itertools
import json
import os
import re
import stat
import types
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from zmesh._digest import blake2b
from zmesh.exceptions import ConfigError
from zmesh.options.ignore_files import IGNORE_FILES, Exclusions
from zmesh.options.limits import is_text
from zmesh.options.requirements import read_requirements, resolve
from zmesh.wire.constraints import ENVIRONMENT, START_VARIABLES

KEYS = ("env_vars", "working_dir", "py_modules", "pip")
_INSTEAD = {  # {key of Ray that zmesh does not have: what to do instead}
    "excludes": "list the files to leave out in a file .zmeshignore in the directory, in the format of .gitignore",
    "config": "leave it out; there is no time limit for the setup of an environment",
    "worker_process_setup_hook": "call it in the task, or in __init__ of the actor",
    **dict.fromkeys(
        ("conda", "uv", "container", "image_uri", "py_executable"),
        "start the nodes in that environment, or use pip=",
    ),
}
PACKAGE_BYTES_MAX = 512 << 20  # sum of the files in one package. Source: Ray's limit
START_VARIABLES_BYTES_MAX = 32 << 10  # they must fit into one message to the forkserver

# Variables that Python, the dynamic linker or the C library read only when a process starts. Output of workers is not
# buffered in any case, and PYTHONBREAKPOINT is read at each call.
_READ_AT_START = (
    r"PYTHON(?!UNBUFFERED$|BREAKPOINT$)[A-Z0-9]+"
    r"|PYTHON_(CPU_COUNT|GIL|JIT|FROZEN_MODULES|PERF_JIT_SUPPORT|CONTEXT_AWARE_WARNINGS|THREAD_INHERIT_CONTEXT)"
    r"|(LD|LC|MALLOC)_\w+|LANG|LOCPATH|GCONV_PATH|GLIBC_TUNABLES"
)
_ALWAYS_IGNORED = ("__pycache__/", "*.pyc")
# The files beside a script travel without being asked for, so more is left out, and there are lower limits.
_IGNORED_BESIDE = (".*", "venv/", "env/", "node_modules/")
BESIDE_BYTES_MAX = 16 << 20  # read and copied once in a program, in some 20 ms
BESIDE_FILES_MAX = 1000
_NAMED_FILES = 5  # number of files that the error about too large a package names
_DIGEST_BYTES = 16
_SCRIPT = 0o111  # the bits of a file's mode that allow to execute it


class Package(NamedTuple):
    """Files that were packed: their digest, and the ObjectID of the zip, which the program that packed them owns."""

    digest: str
    oid: bytes


class Requirements(NamedTuple):
    """The packages that pip installs in a worker's environment."""

    lines: list[str]
    contents: str  # digest of the requirements that are files of this machine


class File(NamedTuple):
    """A file to pack."""

    name: str  # its name in the zip
    path: str
    nbytes: int
    changed_ns: int
    mode: int


def check(given: Any) -> dict[str, Any]:
    """Check a `runtime_env=`, and return it in one form: absolute paths, modules as paths, requirements as lines.

    Raises:
        ConfigError: a key is unknown or a value is invalid; the text says what is valid.
    """
    if given is None:
        return {}
    if not isinstance(given, Mapping):
        raise ConfigError(f"runtime_env must be a dict with some of the keys {', '.join(KEYS)}, not {given!r}")
    checks = {"env_vars": _variables, "working_dir": _directory, "py_modules": _modules, "pip": _requirements}
    checked = {}
    for key, value in given.items():
        if key not in checks:
            instead = f": {_INSTEAD[key]}" if key in _INSTEAD else f"; valid keys are: {', '.join(KEYS)}"
            raise ConfigError(f"unknown key {key!r} in runtime_env{instead}")
        if value is not None:
            checked[key] = checks[key](value)
    return checked


def _variables(value: Any) -> dict[str, str]:
    if not isinstance(value, Mapping):
        raise ConfigError(f"runtime_env: env_vars must be a dict of strings, not {value!r}")
    for name, text in value.items():
        if not is_text(name) or not is_text(text):
            raise ConfigError(f"runtime_env: env_vars must map strings to strings, not {name!r} to {text!r}")
        if not name or "=" in name or "\0" in name + text:
            raise ConfigError(
                f"runtime_env: env_vars cannot set {name!r} to {text!r}: a name must not be empty or contain '=', and "
                "neither may contain a null byte"
            )
    return dict(value)


def _directory(value: Any) -> Any:
    if isinstance(value, Package):
        return value
    if not isinstance(value, str | os.PathLike):
        raise ConfigError(f"runtime_env: working_dir must be the path of a directory, not {value!r}")
    path = os.path.abspath(os.path.expanduser(os.fspath(value)))
    if not os.path.isdir(path):
        raise ConfigError(
            f"runtime_env: working_dir {value!r} is not a directory of this machine; URLs of archives are not supported"
        )
    return path


def _modules(value: Any) -> list[Any]:
    if not isinstance(value, list | tuple) or isinstance(value, Package):
        raise ConfigError(f"runtime_env: py_modules must be a list of directories, files and modules, not {value!r}")
    return [_module(one) for one in value]


def _module(value: Any) -> Any:
    if isinstance(value, Package):
        return value
    if isinstance(value, types.ModuleType):
        places = list(getattr(value, "__path__", ())) or [getattr(value, "__file__", None)]
        if not places[0]:
            raise ConfigError(
                f"runtime_env: py_modules: the module {value.__name__} has no file, so it cannot be sent to workers"
            )
        if "." in value.__name__:
            top = value.__name__.partition(".")[0]
            raise ConfigError(f"runtime_env: py_modules: {value.__name__} is part of a package: give {top} instead")
        return os.path.abspath(places[0])
    if not isinstance(value, str | os.PathLike):
        raise ConfigError(f"runtime_env: py_modules must hold directories, files and modules, not {value!r}")
    path = os.path.abspath(os.path.expanduser(os.fspath(value)))
    if not os.path.exists(path):
        raise ConfigError(f"runtime_env: py_modules: {value!r} does not exist on this machine")
    return path


def _requirements(value: Any) -> Any:
    if isinstance(value, Requirements):
        return value
    if isinstance(value, str | os.PathLike):
        path = os.path.expanduser(os.fspath(value))
        try:
            return read_requirements(path)
        except (OSError, UnicodeDecodeError) as error:
            raise ConfigError(
                f"runtime_env: pip: cannot read the requirements file {path!r}: {error}. To name packages, give a "
                f"list: [{path!r}]"
            ) from None
    if not isinstance(value, list | tuple) or not all(isinstance(line, str) for line in value):
        raise ConfigError(
            f"runtime_env: pip must be a list of requirements, or the path of a requirements file, not {value!r}"
        )
    return list(resolve(value))


def merge(base: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the environment `base` with that of `given` laid over it. Variables are merged, other keys replaced."""
    merged = {key: given.get(key, base.get(key)) for key in KEYS if key in given or key in base}
    if "env_vars" in merged:
        merged["env_vars"] = {**base.get("env_vars", {}), **given.get("env_vars", {})}
    return merged


def describe(base: Mapping[str, Any] | None, packed: Mapping[str, Any]) -> dict[str, Any]:
    """Return the environment that workers get: that of this process, with `packed` laid over it.

    Returns:
        {"id": digest, "env_vars": {...}, "working_dir": [digest, ObjectID], "py_modules": [[digest, ObjectID], ...],
        "pip": [lines, digest]}, without the keys that were not given. Variables that a process reads when it starts
        follow the digest in "id", which is all that a node knows of an environment when it starts a worker.
    """
    merged = merge(base or {}, packed)
    named = dict(merged)
    for key in ("working_dir", "py_modules"):
        if key in named:
            named[key] = [package[0] for package in packages_of({key: named[key]})]
    name = _digest([json.dumps(named, sort_keys=True).encode()])
    at_start = {key: value for key, value in merged.get("env_vars", {}).items() if re.fullmatch(_READ_AT_START, key)}
    if at_start:
        name += START_VARIABLES + json.dumps(at_start, sort_keys=True)
    if len(name) > START_VARIABLES_BYTES_MAX:
        raise ConfigError(
            f"runtime_env: the env_vars {', '.join(at_start)} may have {START_VARIABLES_BYTES_MAX:,} bytes together; "
            f"got {len(name):,}"
        )
    return merged | {"id": name}


def start_variables(environment: str) -> dict[str, str]:
    """Return the variables with which a worker must be started, given the ID or the constraint of its environment."""
    with contextlib.suppress(ValueError):  # it has none; or they are invalid, so it is not from `describe`
        if len(environment) <= len(ENVIRONMENT) + START_VARIABLES_BYTES_MAX:
            return _variables(json.loads(environment.partition(START_VARIABLES)[2]))
    return {}


def python_path(variables: Mapping[str, str]) -> list[str]:
    """Return the directories of PYTHONPATH among these variables, relative to the current directory."""
    return [os.path.abspath(path) for path in variables.get("PYTHONPATH", "").split(os.pathsep) if path]


def packages_of(described: Mapping[str, Any]) -> list[Any]:
    """Return the packages of an environment, each as [digest, ObjectID]."""
    first = [described["working_dir"]] if "working_dir" in described else []
    return [*first, *described.get("py_modules", ())]


def packages_in(options: Mapping[str, Any]) -> list[Any]:
    """Return all packages that the options of a function name, each as [digest, ObjectID, ...]."""
    program = [options["program"]] if "program" in options else []
    return [*program, *packages_of(options.get("env", {}))]


# Packing.


def files_of(path: str, *, module: bool) -> list[File]:
    """List the files to pack for a directory or file, sorted by name. Ignored files are left out.

    Args:
        path: the directory or file.
        module: tasks will import it, so the names in the zip begin with its own name.

    Raises:
        ConfigError: `path` cannot be read or is too large.
    """
    prefix = os.path.basename(path) if module else ""
    try:
        files = sorted(_walk(path, prefix, _ALWAYS_IGNORED)) if os.path.isdir(path) else [_file(prefix, path)]
    except OSError as error:
        raise ConfigError(f"runtime_env: cannot read {path}: {error}") from None
    total = sum(file.nbytes for file in files)
    if total > PACKAGE_BYTES_MAX:
        largest = sorted(files, key=lambda file: -file.nbytes)[:_NAMED_FILES]
        names = ", ".join(f"{file.name} ({file.nbytes:,})" for file in largest)
        raise ConfigError(
            f"runtime_env: {path} has {total:,} bytes in {len(files):,} files, and a package may have "
            f"{PACKAGE_BYTES_MAX:,}; the largest are {names}. List what tasks do not need in {path}/{IGNORE_FILES[0]}"
        )
    return files


def files_beside(root: str, loaded: Iterable[str]) -> list[File]:
    """List the files in the directory of a program that travel without being asked for: all of them, if that is little.

    Args:
        root: the directory.
        loaded: paths of the modules that the program has imported. Only these travel if the directory is large, is "/"
            or a home directory, or can be written by others.
    """
    found: list[File] = []
    try:
        if root not in (os.sep, os.path.expanduser("~")) and not os.stat(root).st_mode & stat.S_IWOTH:
            walk = _walk(root, "", (*_ALWAYS_IGNORED, *_IGNORED_BESIDE))
            found = list(itertools.islice(filter(_is_readable, walk), BESIDE_FILES_MAX + 1))
        if not found or len(found) > BESIDE_FILES_MAX or sum(file.nbytes for file in found) > BESIDE_BYTES_MAX:
            inside = {os.path.relpath(path, root): path for path in loaded if path.startswith(os.path.join(root, ""))}
            excluded = Exclusions(root).excludes
            found = [_file(name, path) for name, path in inside.items() if not (name.startswith(".") or excluded(name))]
    except (OSError, ConfigError):
        return []
    return sorted(found)


def _is_readable(file: File) -> bool:
    """Return whether a file can be packed."""
    return os.access(file.path, os.R_OK) and not any("\ud800" <= sign <= "\udfff" for sign in file.name)


def _file(name: str, path: str) -> File:
    found = os.stat(path)
    return File(name, path, found.st_size, found.st_mtime_ns, found.st_mode)


def _walk(root: str, prefix: str, ignored: Iterable[str]) -> Iterator[File]:
    """Yield the files that neither an ignore file nor a pattern in `ignored` excludes."""
    rules, own_rules, real_root = Exclusions(root, ignored), Exclusions(root), os.path.realpath(root)

    def is_kept(name: str, *, is_directory: bool, is_linked: bool) -> bool:
        is_repository = is_directory and os.path.basename(name) == ".git"  # as in git, `!*/` does not bring it back
        if is_repository or rules.matches(name, is_directory=is_directory):
            return False
        path = os.path.join(root, name)
        if not (is_linked or os.path.islink(path)):
            return True
        target = os.path.relpath(os.path.realpath(path), real_root)  # a link must not reveal what is excluded
        return target.split(os.sep)[0] in (os.curdir, os.pardir) or not own_rules.excludes(target)

    seen = {}  # {real path of a directory: True}, as links may form circles
    for here, directories, names in os.walk(root, followlinks=True, onerror=_raise):
        inside = os.path.relpath(here, root)
        inside = "" if inside == os.curdir else f"{inside}{os.sep}"
        real = os.path.realpath(here)
        if real in seen:
            directories.clear()
            continue
        seen[real] = True
        is_linked = real != os.path.normpath(os.path.join(real_root, inside))
        directories[:] = [one for one in directories if is_kept(inside + one, is_directory=True, is_linked=is_linked)]
        for name in names:
            path = os.path.join(here, name)
            if os.path.isfile(path) and is_kept(inside + name, is_directory=False, is_linked=is_linked):
                with contextlib.suppress(FileNotFoundError):  # it was deleted since it was listed
                    yield _file(os.path.join(prefix, inside + name), path)


def _raise(error: OSError) -> None:
    raise error


def pack(files: list[File]) -> tuple[str, bytes]:
    """Return (digest, zip) of files: the same for the same names, contents and permissions to execute.

    The zip is not compressed: on one host that costs more than it saves, and between hosts all chunks that shrink are.

    Raises:
        ConfigError: a file cannot be read.
    """
    import zipfile

    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w", zipfile.ZIP_STORED) as archive:
        for file in files:
            info = zipfile.ZipInfo(file.name)  # with a constant time, so that the digest depends on the contents only
            info.external_attr = (0o444 | (file.mode & _SCRIPT and _SCRIPT)) << 16
            try:
                with open(file.path, "rb") as source:
                    archive.writestr(info, source.read())
            except FileNotFoundError:
                continue  # it was deleted since it was listed
            except (OSError, UnicodeEncodeError) as error:
                raise ConfigError(f"runtime_env: cannot pack {file.path!r}: {error}") from None
    data = buffer.getvalue()
    return digest_of(data), data


def requirements(lines: list[str]) -> Requirements:
    """Return requirements with a digest of those that are local files."""
    local = [line for line in lines if os.path.isabs(line) and os.path.exists(line)]
    contents = [pack(files_of(line, module=True))[0].encode() for line in local]
    return Requirements(lines, _digest(contents))


def digest_of(data: bytes) -> str:
    """Return the name of a package: the digest of its zip."""
    return _digest([data])


def _digest(parts: list[bytes]) -> str:
    made = blake2b(digest_size=_DIGEST_BYTES)
    for part in parts:
        made.update(part)
    return made.hexdigest()
