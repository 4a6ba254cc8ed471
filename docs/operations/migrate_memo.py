"""Copies the `memo=` results that were cached before zmesh 0.4.0 to the keys that later versions use.

    python migrate_memo.py PROGRAM.py [ARGUMENT...]
    python migrate_memo.py -m MODULE [ARGUMENT...]

Run it with zmesh 0.5.0, the last version that knows the old keys, and with the Python and the packages that the program
has used. A key is a hash of a call, so only running the program can tell which results it needs. The program runs as
usual: it computes what is not cached, and its exit code is that of this script. Finally, the script prints the number
of results that it has copied.

No result is removed or overwritten, so the script may be interrupted and run again. It works on a private node and in a
running mesh of 0.5.0. It does not reach other programs that the program starts, nor actors that were there before.

A key contains the keys of the cached calls whose refs are among the arguments. So in addition to the five digests that
0.5.0 has for a value, each argument gets a sixth, in which those calls have their new keys.
"""

import atexit
import collections
import contextlib
import functools
import os
import runpy
import sys
import types
import uuid
import zlib
from collections.abc import Callable
from typing import Any

SEPARATOR = "\0"  # between the digests of a value
SCHEMES = 5
CHECKSUM_BYTES = 4
IN_WORKER = "migrate_memo_in_worker"  # the `__name__` with which workers run this file


class Migration:
    """The part that runs in each process of the program. Creating it replaces functions of zmesh.

    Args:
        source: The text of this file.
        tally: The name of the actor that counts the copies.

    Raises:
        RuntimeError: This process does not have zmesh 0.5.0.
    """

    def __init__(self, source: str, tally: str) -> None:
        import zmesh
        from zmesh._memo import keys

        if zmesh.__version__ != "0.5.0" or not hasattr(keys, "Scheme"):
            raise RuntimeError(
                f"migrate_memo.py needs zmesh 0.5.0, not the {zmesh.__version__} in {zmesh.__path__[0]}: "
                "docs/operations/upgrading.md has the commands"
            )
        from zmesh._memo import calls, digests
        from zmesh._options import environments

        self.source, self.tally = source, tally
        self._keys: Any = keys
        self._calls: Any = calls
        self._old_locate = replace(calls.Memo, "_locate", lambda memo, known: self._locate(memo, known))
        self._old_digest = replace(calls, "_digest_or_none", self._digest_argument)
        self._old_check_hook = replace(environments, "_hook", self.setup_hook)
        replace(digests, "_roots", NoCache())  # a cached digest of a function would hide the refs that it holds

    def setup_hook(self, own_hook: Any) -> str:
        """Return a `worker_process_setup_hook` that runs this file, and then the program's own hook, if any."""
        if isinstance(own_hook, str) and IN_WORKER.encode().hex() in own_hook:  # a nested task has inherited it
            return own_hook
        own_hook = own_hook and self._old_check_hook(own_hook)
        namespace = {"__name__": IN_WORKER, "ARGUMENTS": (self.source, self.tally, own_hook)}
        return str(self._old_check_hook(functools.partial(exec, self.source, namespace)))

    def _with_new_digest(self, text: str, new: str) -> str:
        text = self._keys.completed({"": text})[""]
        given = text.split(SEPARATOR)[:SCHEMES]  # unlike `split_digests`, this keeps their modification times
        return SEPARATOR.join([*given, *self._keys.split_digests(text)[len(given) : SCHEMES], new])

    def _digest_argument(self, value: Any, refs: list[Any], classes: list[type]) -> str | None:
        calls = self._calls
        own_refs: list[Any] = []
        text: str | None = self._old_digest(value, own_refs, classes)
        refs += own_refs
        if text is None or not any(isinstance(ref, calls.MemoizedRef) for ref in own_refs):
            return text
        new = calls._digest(value, lambda ref: new_digest(calls._ref_digest_nowait(ref)), lazy=True)
        return self._with_new_digest(text, new_digest(new))

    def _locate(self, memo: Any, known: dict[str, str]) -> tuple[str, str]:
        """Copy a call's old result, and return the file with its new key and the digests that identify the call."""
        folder = memo._folder
        new_key = self._keys.keys_of({name: new_digest(text) for name, text in known.items()})[0]
        target = f"{memo._place}/{new_key}"

        # A copy that an earlier call has made must not hide the old result, whose key is in those of other calls.
        def has_other(name: str, **options: Any) -> bool:
            return name != target and folder.has(name, **options)

        without_target = types.SimpleNamespace(_place=memo._place, _folder=types.SimpleNamespace(has=has_other))
        file, call = self._old_locate(without_target, known)
        old = read_intact(folder, file) if file != target else None
        if old is None:
            _, call = self._old_locate(memo, known)
        elif (current := read_intact(folder, target)) is None:
            folder.write_bytes(target, [old], replace=folder.has(target))
            self._count(f"{folder}/{target}")
        elif current != old:  # it has been computed again, so what was derived from the old result does not apply
            call = target
        return target, self._with_new_digest(call, target)

    def _count(self, file: str) -> None:
        import zmesh

        with contextlib.suppress(ValueError):  # the program has ended, and this is one of its detached actors
            zmesh.get(zmesh.get_actor(self.tally, namespace=IN_WORKER).update.remote([file]))


class NoCache(dict[Any, Any]):
    """A dict in which nothing is found."""

    def get(self, key: Any, default: Any = None) -> Any:
        """Return the default."""
        return default


class Driver:
    """Passes the migration on to the workers of each session that the program starts, and adds up their counts."""

    def __init__(self, migration: Migration) -> None:
        atexit.register(self._report)  # before zmesh registers its shutdown, which therefore runs first
        from zmesh._api import connection

        self._migration, self._pid, self._copies = migration, os.getpid(), 0
        self._connection: Any = connection
        self._old_start = replace(connection, "_start_session", self._start_session)

    def _start_session(self, arguments: dict[str, Any], *others: Any, **options: Any) -> None:
        import zmesh

        is_forked = os.getpid() != self._pid
        if not is_forked:
            self._migration.tally = uuid.uuid4().hex
        if arguments.get("local") or (is_forked and "runtime_env" not in arguments):  # no workers, or those inherited
            self._old_start(arguments, *others, **options)
        else:
            environment = dict(arguments.get("runtime_env") or {})
            environment["worker_process_setup_hook"] = self._migration.setup_hook(
                environment.get("worker_process_setup_hook")
            )
            self._old_start(arguments | {"runtime_env": environment}, *others, **options)
            self._connection._init_arguments = arguments  # a second `init` compares its arguments with these
        if not is_forked:
            tally_class: Any = zmesh.remote(num_cpus=0)(collections.Counter)
            tally = tally_class.options(name=self._migration.tally, namespace=IN_WORKER).remote()
            zmesh.get(tally.total.remote())
            session = self._connection._session  # `zmesh.shutdown` must stay as it is, since a key may contain it
            session.shutdown = functools.partial(self._shutdown, session, tally)

    def _shutdown(self, session: Any, tally: Any) -> None:
        import zmesh

        del session.shutdown
        detached = replace(self._connection, "_session", session)
        try:
            if os.getpid() == self._pid and not session.lost:
                self._copies += len(zmesh.get(tally.most_common.remote()))
        finally:
            self._connection._session = detached
            session.shutdown()

    def _report(self) -> None:
        if os.getpid() == self._pid:
            results = "result" if self._copies == 1 else "results"
            print(f"migrate_memo: carried over {self._copies} {results}", file=sys.stderr)


def replace(owner: Any, name: str, value: Any) -> Callable[..., Any]:
    """Set an attribute, and return its previous value."""
    previous: Callable[..., Any] = getattr(owner, name)
    setattr(owner, name, value)
    return previous


def new_digest(text: str) -> str:
    """Return the digest that later versions compute, given all digests of a value."""
    digests = text.split(SEPARATOR)
    return digests[SCHEMES] if len(digests) > SCHEMES else digests[0]


def read_intact(folder: Any, name: str) -> bytearray | None:
    """Return the content of a result's file, or None if it is missing or damaged."""
    content: bytearray | None = folder.read_bytes(name)
    if content is None or len(content) <= CHECKSUM_BYTES:
        return None
    checksum = int.from_bytes(content[-CHECKSUM_BYTES:], "little")
    return content if zlib.crc32(memoryview(content)[:-CHECKSUM_BYTES]) == checksum else None


def start_in_worker(source: str, tally: str, own_hook: str | None) -> None:
    """Start the migration in a worker, and call the program's own setup hook."""
    from zmesh._options import environments

    Migration(source, tally)
    if own_hook:
        environments.load_hook(own_hook)()


def main() -> None:
    """Run the program that the command line names."""
    is_module = sys.argv[1:2] == ["-m"]
    command = sys.argv[1 + is_module :]
    if not command or command[0].startswith("-"):
        sys.exit(__doc__)
    if not (is_module or os.path.exists(command[0])):
        sys.exit(f"migrate_memo.py cannot find the program {command[0]}")
    with open(__file__, encoding="utf-8") as file:
        source = file.read()
    sys.argv[:] = command
    if not sys.flags.safe_path:
        sys.path[0] = os.getcwd() if is_module else os.path.dirname(os.path.realpath(command[0]))
    try:
        Driver(Migration(source, ""))
    except (ImportError, RuntimeError) as error:
        sys.exit(str(error))
    if is_module:
        runpy.run_module(command[0], run_name="__main__", alter_sys=True)
    else:
        runpy.run_path(os.path.abspath(command[0]), run_name="__main__")


if __name__ == "__main__":
    main()
elif __name__ == IN_WORKER:
    start_in_worker(*globals()["ARGUMENTS"])
