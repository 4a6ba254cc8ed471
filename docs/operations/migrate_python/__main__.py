"""Carries stored data over from zmesh 0.5.0 or another minor version of Python. Run it in the new environment."""

import argparse
import base64
import contextlib
import json
import mmap
import os
import re
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from zmesh_bytecode import PYTHON, NotMigratedError
from zmesh_pickles import Migration

import zmesh
from zmesh import stored
from zmesh._memo.folder import Folder

ORIGINALS = "zmesh-originals-"
SQLITE = b"SQLite format 3\0"
PREPROCESSOR = base64.b64encode(stored.HEADER[:9])  # how the text of `Preprocessor.serialize` begins
LEDGER = Path("zmesh-migrated.txt")  # the results that have been carried over, and their copies
VERSIONS = f"zmesh {zmesh.__version__} and Python {PYTHON}"
PRINT_VERSIONS = "import sys, zmesh; print('zmesh %s and Python %d.%d' % (zmesh.__version__, *sys.version_info[:2]))"
CARRIED = f"for {VERSIONS}: "  # begins a line of the ledger whose result must not be copied to yet another key
RESULT = re.compile(r"([^/]+)/[0-9a-f]{2}/[0-9a-f]+")
UNUSED = (
    "the program has not asked for them. If other programs or arguments need them, repeat the command with those. "
    "If a cached function calls this one, move the caller's folder aside and repeat it, which computes the caller again"
)
UNMATCHED = (
    "the second run has made no call with the same code and values. They differ between the runs, or the old key has "
    "missed a module or a value, as the changelog describes"
)


class RunError(Exception):
    """There is nothing to migrate, or the program has failed."""


def migrate_memo(old_python: str, old_zmesh: str, program: list[str], sources: list[str]) -> Iterator[tuple[str, str]]:
    """Run a program under each Python. Yield each result in the folders that it uses, with its problem or "".

    Args:
        old_zmesh: The directory from which the first run imports zmesh, or "" for the one that is installed.

    Raises:
        RunError: After the results, if there are any.
    """
    _check_old_side(old_python, old_zmesh)
    here = Path(__file__).resolve().parent
    ledger = set(LEDGER.read_text().splitlines() if LEDGER.exists() else ())
    with tempfile.TemporaryDirectory(prefix="zmesh-migration-") as directory:
        records = Path(directory)
        carried = [line.removeprefix(CARRIED) for line in ledger if line.startswith(CARRIED)]
        (records / "carried").write_text(json.dumps(carried))

        def run(python: str, earlier: str) -> int:
            folders = [str(here / "site"), str(here), "" if earlier else old_zmesh, os.environ.get("PYTHONPATH")]
            path, settings = os.pathsep.join(filter(None, folders)), json.dumps([directory, earlier, sources])
            variables = {"PYTHONPATH": path, "ZMESH_NODE": "local", "ZMESH_MIGRATION": settings}
            return subprocess.call([python, *program], env=os.environ | variables)

        if run(old_python, "") or not any(records.glob("*.old")):  # the second run would compute the results
            raise RunError(f"{program[0]}: it must succeed, and call a function with memo=, under {old_python}")
        if all(json.loads(record.read_text())[3] for record in records.glob("*.old")):
            raise RunError(f"{program[0]} has found no cached result in {os.getcwd()} under {old_python}")
        status = run(sys.executable, old_python)
        yield from _memo_outcomes(records, ledger)
        if status:
            raise RunError(f"{program[0]} has exited with {status} under {sys.executable}")


def _check_old_side(old_python: str, old_zmesh: str) -> None:
    variables = os.environ | {"PYTHONPATH": old_zmesh} if old_zmesh else None
    done = subprocess.run([old_python, "-Pc", PRINT_VERSIONS], env=variables, capture_output=True, text=True)
    if done.stdout.strip() == VERSIONS:
        raise RunError(
            f"both runs would have {VERSIONS}. Name the old environment's Python, or a copy of the old zmesh with "
            "--old-zmesh, directly after `memo`"
        )


def _memo_outcomes(records: Path, settled: set[str]) -> Iterator[tuple[str, str]]:
    """Yield the results that the first run has found, and then the others that no migration has dealt with."""
    settled.update(json.loads(record.read_text())[0] for record in records.glob("*.new"))
    used, folders = set(), set()
    for record in sorted(records.glob("*.old")):
        name, _, folder, was_computed = json.loads(record.read_text())
        used.add(name)
        folders.add(folder)
        if was_computed:
            settled.add(name)
        elif record.with_suffix(".problem").exists():
            yield name, json.loads(record.with_suffix(".problem").read_text())
        elif record.with_suffix(".new").exists():
            settled.update([name, CARRIED + name])
            yield name, ""
        else:
            yield name, UNMATCHED
    LEDGER.write_text("".join(f"{name}\n" for name in sorted(settled)))
    for folder in map(Folder, sorted(folders)):
        for file in sorted(file.name for file in folder.files()):
            name = folder.describe(file)
            if (match := RESULT.fullmatch(file)) and name not in used and name not in settled:
                yield folder.describe(match[1]), UNUSED


def migrate_files(migration: Migration, paths: list[Path]) -> Iterator[tuple[str, str]]:
    """Convert files, and those in directories. Yield each that has held foreign bytecode, with its problem or ""."""
    originals = Path(f"{ORIGINALS}{time.strftime('%Y%m%d-%H%M%S')}-{os.getpid()}")
    files = [file for path in paths for file in ([path] if path.is_file() else sorted(path.rglob("*")))]
    for file in dict.fromkeys(file.resolve() for file in files if file.is_file()):
        if any(part.startswith(ORIGINALS) for part in file.parts):
            continue
        original = originals / file.relative_to(file.anchor)
        try:
            with file.open("rb") as opened:
                start = opened.read(len(SQLITE))
            if start == SQLITE and file.name.startswith("study"):
                _convert_study(migration, file, original)
            elif start.startswith(PREPROCESSOR):
                _convert_preprocessor(migration, file, original)
            elif start[:1] in (b"\x80", b"\0"):
                _convert_file(migration, file, original)
        except NotMigratedError as error:
            yield str(file), str(error)
        except Exception as error:  # it is damaged or unreadable
            yield str(file), f"{type(error).__name__}: {error}"
        else:
            if original.exists():
                yield str(file), ""
    if originals.exists():
        print(f"migrate_python: the original files are in {originals}", file=sys.stderr)


def _convert_file(migration: Migration, file: Path, original: Path) -> None:
    with file.open("rb") as opened, mmap.mmap(opened.fileno(), 0, access=mmap.ACCESS_READ) as mapped:
        if mapped.find(b"cloudpickle") < 0:
            return
        content = mapped.read()
    if (converted := migration.file(content)) != content:
        _replace(file, converted, original)


def _convert_preprocessor(migration: Migration, file: Path, original: Path) -> None:
    content = base64.b64decode(file.read_bytes().strip(), validate=True)
    if (converted := migration.stream(content)) != content:
        _replace(file, base64.b64encode(converted), original)


def _replace(file: Path, converted: bytes, original: Path) -> None:
    original.parent.mkdir(parents=True, exist_ok=True)
    original.touch(0o600)
    shutil.copy2(file, original)
    partial = file.with_name(f"{file.name}.{os.getpid()}.partial")
    try:
        partial.touch(0o600)
        partial.write_bytes(converted)
        shutil.copystat(file, partial)
        for path in original, partial:
            with path.open("rb") as written:
                os.fsync(written.fileno())
        partial.replace(file)
    finally:
        partial.unlink(missing_ok=True)


def _convert_study(migration: Migration, file: Path, original: Path) -> None:
    with contextlib.closing(sqlite3.connect(file)) as study:
        changes = []
        columns = "select t.name, c.name from sqlite_master t, pragma_table_info(t.name) c where t.type = 'table'"
        for table, column in study.execute(f"{columns} and lower(c.type) = 'blob'").fetchall():
            for (value,) in study.execute(f'select distinct "{column}" from "{table}"').fetchall():
                if isinstance(value, bytes) and (converted := migration.stream(value)) != value:
                    changes.append((f'update "{table}" set "{column}" = ? where "{column}" = ?', converted, value))
        if not changes:
            return
        original.parent.mkdir(parents=True, exist_ok=True)
        original.touch(0o600)
        with contextlib.closing(sqlite3.connect(original)) as backup:
            study.backup(backup)
        with study:
            for statement, *values in changes:
                study.execute(statement, values)


def main() -> None:
    """Carry out the command line. Exit with 1 if anything has not been carried over."""
    parser = argparse.ArgumentParser(prog="migrate_python", description=__doc__)
    parser.add_argument("old_python", metavar="OLD_PYTHON", help="the interpreter that has stored the data")
    commands = parser.add_subparsers(dest="command", required=True)
    memo = commands.add_parser("memo", help="run a program under each Python, and carry over its memo= results")
    memo.add_argument("--old-zmesh", metavar="DIRECTORY", help="where the old zmesh is, if OLD_PYTHON has the new one")
    memo.add_argument("program", metavar="PROGRAM.py")
    memo.add_argument("arguments", nargs=argparse.REMAINDER, metavar="ARGUMENT")
    files = commands.add_parser("files", help="convert Stores, checkpoints, studies, searchers and preprocessors")
    files.add_argument("paths", nargs="+", type=Path, metavar="PATH", help="a file, or a directory to search")
    for command in memo, files:
        command.add_argument("--source", action="append", default=[], metavar="FILE", help="another source file")
    options = parser.parse_args()
    if zmesh.__version__ == "0.5.0":
        parser.error(f"{sys.executable} has {VERSIONS}: run this in the new environment, after installing zmesh there")
    if (old_python := shutil.which(options.old_python)) is None:
        parser.error(f"{options.old_python} is not an executable")
    given = [options.program] if options.command == "memo" else options.paths
    if missing := [path for path in [*given, *options.source] if not os.path.exists(path)]:
        parser.error(f"{missing[0]} does not exist")
    sources = [*map(os.path.abspath, options.source)]
    if options.command == "memo":
        old_zmesh = os.path.abspath(options.old_zmesh) if options.old_zmesh else ""
        if old_zmesh and not os.path.isfile(os.path.join(old_zmesh, "zmesh", "__init__.py")):
            parser.error(f"{options.old_zmesh} does not contain the package zmesh")
        outcomes = migrate_memo(os.path.abspath(old_python), old_zmesh, [options.program, *options.arguments], sources)
    else:
        outcomes = migrate_files(Migration(old_python, sources), options.paths)
    sys.exit(0 if _report(outcomes) else 1)


def _report(outcomes: Iterator[tuple[str, str]]) -> bool:
    """Carry out a migration, and print its failures and totals. Return whether it is complete."""
    counts: Counter[tuple[str, str]] = Counter()
    is_finished = True
    try:
        for outcome in outcomes:
            counts[outcome] += 1
    except RunError as error:
        print(f"migrate_python: {error}", file=sys.stderr)
        is_finished = False
    failures = Counter({outcome: count for outcome, count in counts.items() if outcome[1]})
    for (name, problem), count in failures.items():
        amount = f"{count} results in " if count > 1 else ""
        print(f"migrate_python: not carried over: {amount}{name}: {problem}", file=sys.stderr)
    print(f"migrate_python: carried over {counts.total() - failures.total()} of {counts.total()}", file=sys.stderr)
    return is_finished and not failures


main()
