"""Links fail, disks fill and processes are killed while tasks use shared files."""

import os
import signal
import time

import pytest

from tests.hosts.share.machines import FULL, Machines, finish
from tests.until import HANGS_S, until

pytestmark = pytest.mark.slow

# Each attempt numbers its own records, and notes on its host which of them it has closed.
APPENDER = """
    @zmesh.remote(resources={"h1": 1})
    def append():
        with open(Path.home() / f".closed-{Path.cwd().name}", "a", 1) as closed:
            n = 0
            while os.path.exists("main.py") and not os.path.exists("stop"):
                with open("log", "a") as file:
                    fcntl.flock(file, fcntl.LOCK_EX)
                    print(os.getpid(), n := n + 1, file=file)
                print(os.getpid(), n, file=closed)
        return read("stop")
    zmesh.get(append.remote())
"""


def records(process):
    log = process.directory / "log"
    return log.read_text().splitlines() if log.exists() else []


def await_progress(process):
    before = len(records(process))
    until(lambda: len(records(process)) > before + 20)
    return int(records(process)[-2].split()[0])


def check_records(lab, process):
    closed = lab.path(1, f"/home/me/.closed-{process.directory.name}").read_text().splitlines()
    assert len(records(process)) == len({*records(process)})
    assert {*closed} <= {*records(process)}


@pytest.mark.parametrize("victim", ["worker", "mount", "helper", "export"])
def test_a_task_is_retried_after_a_kill(lab, victim):
    until(lambda: not lab.agents(1))
    process = lab.program(APPENDER)
    worker = await_progress(process)
    os.kill(
        {"worker": worker, "mount": lab.agents(1)[0], "helper": lab.agents(1)[1], "export": lab.agents(0)[0]}[victim],
        signal.SIGKILL,
    )
    until(lambda: await_progress(process) != worker)
    (process.directory / "stop").touch()
    errors = process.communicate(timeout=HANGS_S)[1]
    assert process.returncode == 0, errors
    check_records(lab, process)


@pytest.mark.parametrize("victim", ["program", "laptop's node", "host's node"])
def test_nothing_remains_after_a_kill(victim):
    with Machines(FULL) as lab:
        process = lab.program(APPENDER)
        worker = await_progress(process)
        node = min(lab.processes(victim == "host's node", "node.start"))
        os.kill(process.pid if victim == "program" else node, signal.SIGKILL)
        until(lambda: not lab.agents(1) and worker not in lab.pids())
        process.kill()
        until(lambda: not lab.agents(0))
        check_records(lab, process)
        assert not lab.path(1, "/home/me/work").exists()


def test_operations_wait_for_the_laptop_and_tasks_stay_killable(lab):
    process = lab.program(APPENDER)
    worker = await_progress(process)
    for seconds, is_killed in (40, False), (2, True):
        lab.link_down(0)
        try:
            time.sleep(seconds)
            if is_killed:
                os.kill(worker, signal.SIGKILL)
                until(lambda: worker not in lab.pids())
        finally:
            lab.link_up(0)
        assert (await_progress(process) != worker) == is_killed
    (process.directory / "stop").touch()
    process.communicate(timeout=HANGS_S)
    assert process.returncode == 0
    check_records(lab, process)


def test_nothing_is_stuck_if_the_mount_is_killed_while_it_writes_back_a_mapping(lab):
    until(lambda: not lab.agents(1))
    process = lab.program(
        """
        import mmap
        def fill():
            sys.memory = mmap.mmap(os.open("file", os.O_RDWR), 0)
            sys.memory[:] = b"x" * len(sys.memory)
        error_on(1, fill)
    """,
        before="truncate -s 30M file",
    )
    until(lambda: lab.agents(1) and (process.directory / "file").stat().st_blocks)
    os.kill((agents := lab.agents(1))[0], signal.SIGKILL)
    until(lambda: not {*agents} & {*lab.pids()})
    finish(process)


def test_a_failed_write_fails_the_task_even_if_it_is_ignored(lab):
    lab.as_root(0, "mkdir -p /mnt/small; mount -t tmpfs -o size=64k none /mnt/small")
    program = """
        from zmesh.util.multiprocessing import Pool
        ignore = lambda _=None: os.system("head -c 70000 /dev/zero >/mnt/small/file 2>/dev/null")
        assert "No space left" in error_on(1, write, "/mnt/small/file", "x" * 70000)
        assert "/mnt/small/file has failed: No space left" in error_on(1, ignore)
        with Pool(1) as pool:
            assert "No space left" in error_on(0, pool.map, ignore, [0])
            pool.apply(write, ("/mnt/small/file", "fits"))
    """
    finish(lab.program(program, share=".:/mnt/small"))


def test_each_task_whose_write_fails_is_failed_and_an_open_file_recovers(lab):
    lab.as_root(0, "mkdir -p /mnt/brief; mount -t tmpfs -o size=64k none /mnt/brief")
    program = """
        import contextlib
        @zmesh.remote(resources={"h1": 1})
        class Logger:
            def __init__(self):
                self.file = open("/mnt/brief/log", "ab", 0)
            def log(self, record):
                with contextlib.suppress(OSError):
                    self.file.write(record)
            def sync(self):
                os.fsync(self.file.fileno())
        logger = Logger.remote()
        zmesh.get(logger.log.remote(b""))
        write("/mnt/brief/ballast", "x" * 65536)
        for _ in range(2):
            assert "No space left" in error_on(0, zmesh.get, logger.log.remote(b"lost"))
        assert "No space left" in error_on(0, zmesh.get, logger.sync.remote())
        os.remove("/mnt/brief/ballast")
        zmesh.get([logger.log.remote(b"kept"), logger.sync.remote()])
        assert read("/mnt/brief/log") == "kept"
    """
    finish(lab.program(program, share=".:/mnt/brief"))


def test_a_failed_write_fails_its_call_even_if_another_call_ends_first(lab):
    lab.as_root(0, "mkdir -p /mnt/tight; mount -t tmpfs -o size=4k none /mnt/tight")
    program = """
        import asyncio, contextlib
        @zmesh.remote(resources={"h1": 1})
        class Logger:
            def __init__(self):
                self.file, self.released = open("/mnt/tight/log", "ab", 0), asyncio.Event()
            async def log(self):
                self.file.write(bytes(8192))
                await self.released.wait()
            async def other(self):
                pass
            async def release(self):
                self.released.set()
            async def close(self):
                self.file.close()
        logger = Logger.remote()
        logging = logger.log.remote()
        error_on(0, zmesh.get, logger.other.remote())  # the mount cannot tell the calls apart
        zmesh.get(logger.release.remote())
        assert "No space left" in error_on(0, zmesh.get, logging)
        assert "No space left" in error_on(0, zmesh.get, logger.close.remote())
    """
    finish(lab.program(program, share=".:/mnt/tight"))


def test_a_mapped_update_on_tmpfs_is_seen(lab):
    lab.as_root(0, "mkdir -p /mnt/memory; mount -t tmpfs none /mnt/memory")
    program = """
        import mmap
        write("/mnt/memory/file", "a" * 99_999)
        for letter in "bc":
            with open("/mnt/memory/file", "r+b") as file, mmap.mmap(file.fileno(), 0) as memory:
                memory[0] += 1
            time.sleep(0.1)
            assert on(1, read, "/mnt/memory/file")[0] == letter
    """
    finish(lab.program(program, share=".:/mnt/memory"))


def test_killing_a_command_that_waits_to_write_fails_no_task():
    program = """
        def write_until_killed():
            writers = [subprocess.Popen(["dd", "if=/dev/zero", f"of={n}", "bs=1M"]) for n in range(8)]
            time.sleep(2)
            for writer in writers:
                writer.kill()
            return {writer.wait() for writer in writers}
        assert on(1, write_until_killed) == {-9}
        on(1, write, "later", "x" * 2_000_000)
    """
    with Machines(FULL, rate=2e6) as lab:
        finish(lab.program(program))


def test_a_read_only_shared_directory_is_not_called_unshared(lab):
    lab.as_root(0, "mkdir -p /mnt/fixed; mount -t tmpfs -o ro none /mnt/fixed")
    program = """
        error = error_on(1, write, "/mnt/fixed/file", "")
        assert "Read-only file system" in error and "ZMESH_SHARE" not in error
    """
    finish(lab.program(program, share=".:/mnt/fixed"))


def test_a_file_that_cannot_be_created_after_others_could_is_an_error(lab):
    lab.as_root(0, "mkdir -p /mnt/few; mount -t tmpfs -o nr_inodes=4 none /mnt/few")
    program = """
        from zmesh._base.stamps import INODE_MASK
        def create(path):
            try:
                fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
            except PermissionError:
                return "refused"
            assert os.path.samestat(os.fstat(fd), os.stat(path))
            os.fsync(fd), os.close(fd)
            while (inode := os.stat(path).st_ino) >> 63:  # the kernel releases a file in the background
                time.sleep(0.01)
            return inode & INODE_MASK
        for path in "out/a", "out/b", "/mnt/few/a", "/mnt/few/b", "/mnt/few/c":
            assert on(1, create, path) == os.stat(path).st_ino
        assert on(1, create, "out/hidden") == "refused"
        os.chmod("out", 0o555)
        assert on(1, create, "out/c") == "refused"
        assert "No space left" in error_on(1, write, "/mnt/few/d", "x")
        assert "/mnt/few/e has failed: No space left" in error_on(1, os.system, ": >/mnt/few/e")
        assert not on(1, os.path.exists, "/mnt/few/e")
        os.remove("/mnt/few/a")
        assert on(1, create, "/mnt/few/e") == os.stat("/mnt/few/e").st_ino
    """
    finish(lab.program(program, before="mkdir out; echo hidden >.zmeshignore", share=".:/mnt/few"))


def test_a_block_comes_from_the_laptop_if_its_holder_has_lost_it_or_hangs(lab):
    process = lab.program("""
        texts = {name: os.urandom(300_000).hex() for name in "ab"}
        for name in texts:
            write(name, texts[name]), time.sleep(0.1), on(1, read, name)
        on(1, os.system, "find ~/.cache/zmesh/unlocked -type f -exec truncate -s 999 {} +")
        assert on(2, read, "a") == texts["a"]
        write("ready", ""), wait_for("go")
        assert on(2, read, "b") == texts["b"]
        write("done", "")
    """)
    until((process.directory / "ready").exists)
    os.kill(agent := lab.agents(1)[-2], signal.SIGSTOP)
    try:
        (process.directory / "go").touch()
        until((process.directory / "done").exists)
    finally:
        os.kill(agent, signal.SIGCONT)
    finish(process)
