"""Selects and packs the files that a remote client sends with a job."""

import contextlib
import io
import os
import re
import zipfile
from collections.abc import Sequence
from pathlib import Path

from zmesh._base import stamps
from zmesh._base.log import warn
from zmesh._base.plural import plural, some
from zmesh._options import archives
from zmesh._options.ignore_files import Exclusions
from zmesh._runtime.files import copies, job_copies, layout
from zmesh._runtime.files.returning import outputs
from zmesh._runtime.files.sending import selection as selections
from zmesh._runtime.files.sending import sent


def scripts_of(command: str) -> list[str]:
    """Return the files in the current directory that a command runs."""
    words = re.findall(r"""[^\s'";&|<>()=]+""", command)
    commands = [word for word in words if os.sep in word and not os.path.isabs(word) and os.access(word, os.X_OK)]
    names = [word for word in words if word.endswith(archives.SCRIPT_SUFFIXES) or word in commands]
    for module in re.findall(r"\s-m\s+([\w.]+)", command):
        names += [module.replace(".", os.sep) + suffix for suffix in (".py", "/__main__.py")]
    if "make" in words:
        names += sorted({"GNUmakefile", "makefile", "Makefile"}.intersection(os.listdir()))
    return [name for name in map(os.path.relpath, names) if os.path.isfile(name) and not name.startswith(os.pardir)]


def needs_of(command: str) -> tuple[list[str], bool]:
    """Return the arguments of `lacks` for a command line. Its first command may create the scripts of the others."""
    return scripts_of(re.split(r"&&|\|\||[;\n]", command.strip())[0]), selections.has_entries(os.curdir)


def fingerprint(root: str, command: str) -> tuple[bytes, dict[str, tuple[int, str]]]:
    """Return the stamp and the files with which `job_copies.outdated` compares a host's own directory."""
    selection = selections.select_beside(root, [os.path.join(root, name) for name in scripts_of(command)], as_ray=False)
    files = {file.name: (file.changed_ns, copies.digest_of(os.path.realpath(file.path))) for file in selection.files}
    stamped = layout.encode(layout.Layout(0, {root: stamps.stamp(root)}))
    return stamped, files


def with_layout(package: bytes, root: str, directories: Sequence[str] = ()) -> bytes:
    """Add the times, links and empty directories to a package of `root`, as `create` expects."""
    selection, buffer = selections.Selection(directories=[*directories]), io.BytesIO(package)
    with zipfile.ZipFile(buffer, "a") as archive:
        for name in archive.namelist():
            with contextlib.suppress(OSError):
                selection.files.append(archives.file_at(name, os.path.join(root, name)))
        times_ns = {file.name: file.changed_ns for file in selection.files}
        details = layout.Layout(directories=directories, modified_ns=times_ns, links=sent.links_of(root, selection))
        archive.writestr(job_copies.LAYOUT, layout.encode(details))
    return buffer.getvalue()


def select(root: str, scripts: Sequence[str]) -> selections.Selection:
    """Select the files that a program in this directory would send. Warn of omissions, since the job may start late."""
    selection = selections.select_beside(root, [os.path.join(root, name) for name in scripts], as_ray=False)
    sent.add_outputs(root, earlier := outputs.load(root), selection)
    advice = "If the job needs them, pass --working-dir, or use storage that the hosts can reach"
    if any(file.name not in earlier for file in selection.oversized):
        names = some(name or "*" for name, reason in selection.omitted.items() if reason == selections.TOO_LARGE)
        warn("jobs.omitted_files", f"{names} are too large to be sent. {advice}. Otherwise list them in .zmeshignore")
    if (reason := selection.omitted.get("")) == selections.UNREADABLE:
        warn("jobs.omitted_files", f"no files of {root} are sent, because a part of it cannot be read")
    elif reason == selections.NOT_A_PROJECT and (modules := _unsent_imports(root, selection.files)):
        warn(
            "jobs.omitted_files",
            f"the job will lack {some(modules)}: only its scripts are sent from a home or world-writable directory. "
            "Move them into a directory of their own",
        )
    return selection


def describe_upload(root: str, selection: selections.Selection) -> str:
    """Return a line about what is uploaded. It names the files that the user has not excluded for zmesh's sake."""
    earlier, own_rules = outputs.load(root), Exclusions(root, gitignore=False)
    ignored = [
        name
        for name, reason in selection.omitted.items()
        if reason == selections.IGNORED and (name in selection.emptied or os.path.isfile(os.path.join(root, name)))
        if not (name in earlier or own_rules.excludes(name))
    ]
    line = f"uploading {plural(len(selection.files), 'file')} of {root}, without hidden ones"
    if ignored:
        line += f" and {some(ignored)}, which .gitignore lists. A .zmeshignore would take its place"
    return line


def _unsent_imports(root: str, files: Sequence[archives.File]) -> list[str]:
    names = set()
    for file in (file for file in files if file.name.endswith(".py")):
        with contextlib.suppress(OSError):
            lines = re.findall(r"(?m)^[ \t]*(?:from +(\w+)|import +([\w., ]+))", Path(file.path).read_text("latin-1"))
            for module in re.findall(r"\w+", " ".join(map("".join, lines))):
                names |= {os.path.join(os.path.dirname(file.name), module + end) for end in (".py", "/__init__.py")}
    return sorted(name for name in names - {file.name for file in files} if os.path.isfile(os.path.join(root, name)))
