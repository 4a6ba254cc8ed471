"""Carries stored data over to another minor version of Python. Run it with the new Python and the new zmesh."""

import argparse
import contextlib
import json
import mmap
import os
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from zmesh_bytecode import NotMigratedError
from zmesh_pickles import Migration

ORIGINALS = "zmesh-originals-"
SQLITE = b"SQLite format 3\0"


def migrate_memo(old_python: str, program: list[str]) -> Iterator[tuple[str, str]]:
    """Run a program under each Python. Yield each result that the first run has used, with its problem or ""."""
    here = Path(__file__).resolve().parent
    path = os.pathsep.join([str(here / "site"), str(here), *filter(None, [os.environ.get("PYTHONPATH")])])
    with tempfile.TemporaryDirectory(prefix="zmesh-migration-") as records:
        for python, earlier in (old_python, ""), (sys.executable, old_python):
            variables = {"PYTHONPATH": path, "ZMESH_NODE": "local", "ZMESH_MIGRATION": json.dumps([records, earlier])}
            if status := subprocess.call([python, *program], env=os.environ | variables):
                yield f"the remaining results of {program[0]}", f"it has exited with {status} under {python}"
            if not earlier and (status or not any(Path(records).glob("*.old"))):  # the second run would compute them
                yield (
                    program[0],
                    f"it must succeed, and call a function with memo=, under {python}",
                )
                return
        for record in sorted(Path(records).glob("*.old")):
            name, _ = json.loads(record.read_text())
            if record.with_suffix(".problem").exists():
                yield name, json.loads(record.with_suffix(".problem").read_text())
            elif record.with_suffix(".met").exists():
                yield name, ""
            else:
                yield name, "the second run has made no call with the same code and values"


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
    if (converted := migration.file(content)) == content:
        return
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
    memo.add_argument("program", metavar="PROGRAM.py")
    memo.add_argument("arguments", nargs=argparse.REMAINDER, metavar="ARGUMENT")
    files = commands.add_parser("files", help="convert Stores, checkpoints, studies and saved searchers")
    files.add_argument("paths", nargs="+", type=Path, metavar="PATH", help="a file, or a directory to search")
    files.add_argument("--source", action="append", default=[], metavar="FILE", help="another file with the functions")
    options = parser.parse_args()
    if (old_python := shutil.which(options.old_python)) is None:
        parser.error(f"{options.old_python} is not an executable")
    given = [options.program] if options.command == "memo" else [*options.paths, *options.source]
    if missing := [path for path in given if not os.path.exists(path)]:
        parser.error(f"{missing[0]} does not exist")
    if options.command == "memo":
        outcomes = [*migrate_memo(os.path.abspath(old_python), [options.program, *options.arguments])]
    else:
        outcomes = [*migrate_files(Migration(old_python, [*map(os.path.abspath, options.source)]), options.paths)]
    failures = [(name, problem) for name, problem in outcomes if problem]
    for name, problem in failures:
        print(f"migrate_python: not carried over: {name}: {problem}", file=sys.stderr)
    print(f"migrate_python: carried over {len(outcomes) - len(failures)} of {len(outcomes)}", file=sys.stderr)
    sys.exit(1 if failures else 0)


main()
