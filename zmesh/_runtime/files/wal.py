"""SQLite databases with a write-ahead log, whose files change even if they are only read.

A reader rebuilds the index of the log. The last one to close moves the log into the database, and deletes both.
Source: https://www.sqlite.org/wal.html
"""

import contextlib
import os
from collections.abc import Iterator

LOG, INDEX, JOURNAL = "-wal", "-shm", "-journal"


@contextlib.contextmanager
def after_reading(path: str) -> Iterator[str]:
    """Yield a temporary copy of a database, as a reader leaves it. Yield "" if it cannot be read."""
    import shutil  # imported lazily to keep startup fast
    import tempfile

    with contextlib.ExitStack() as stack:
        try:
            import sqlite3

            copy = os.path.join(stack.enter_context(tempfile.TemporaryDirectory()), "database")
            for suffix in ("", LOG):
                shutil.copyfile(path + suffix, copy + suffix)
            with contextlib.closing(sqlite3.connect(copy)) as connection:
                connection.execute("PRAGMA schema_version").fetchall()
        except Exception:  # it is no database, the disk is full, or this Python lacks sqlite3
            copy = ""
        yield copy


def overwrite(path: str, source: str) -> bool:
    """Give a database the contents of another in one transaction, which its connections see. Return False if not."""

    def require_done(status: int, *pages: int) -> None:
        if status != sqlite3.SQLITE_DONE:  # `backup` would wait forever for this process's own transaction
            raise BlockingIOError

    with contextlib.suppress(Exception):  # it is locked or read-only, the disk is full, or this Python lacks sqlite3
        import sqlite3

        with (
            contextlib.closing(sqlite3.connect(source)) as new,
            contextlib.closing(sqlite3.connect(path, timeout=0)) as old,
        ):
            new.backup(old, progress=require_done)
            return True
    return False
