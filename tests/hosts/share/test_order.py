"""A worker's changes take effect in its order, and none follows a failed write."""

import pytest

from tests.hosts.share.machines import finish

pytestmark = pytest.mark.slow

FULL_DISK = """
    os.chdir(os.environ["DISK"])
    write("only", original := "x" * 9000), write("empty", "")
    with open("ballast", "wb", 0) as ballast:
        ballast.write(bytes(1 << 20))
"""


def on_full_disk(lab, name, program):
    lab.as_root(0, f"mkdir -p /mnt/{name}; mount -t tmpfs -o size=64k none /mnt/{name}")
    finish(lab.program(FULL_DISK + program, share=f".:/mnt/{name}", DISK=f"/mnt/{name}"))


def beside_full_disk(lab, name, program):
    """Only the file `empty` is on a full disk, so hosts do not expect a failure."""
    script = f"""mkdir /mnt/{name} /mnt/{name}-full; mount -t tmpfs -o size=4g,nr_inodes=1m none /mnt/{name}
        mount -t tmpfs -o size=4k none /mnt/{name}-full; cd /mnt/{name}-full; echo >ballast
        touch empty ../{name}/empty; chown me empty; mount --bind empty ../{name}/empty"""
    lab.as_root(0, script)
    start = "\n    os.chdir(os.environ['DISK']), write('only', original := 'x' * 9000)"
    finish(lab.program(start + program, share=f".:/mnt/{name}", DISK=f"/mnt/{name}"))


def test_a_file_that_is_moved_to_a_full_disk_stays(lab):
    program = """
    def move(how):
        write("first", ""), os.chmod("first", 0o600), write(source := f"/tmp/source{os.getpid()}", "data")
        with contextlib.suppress(OSError):
            shutil.copyfile(source, "empty"), how(source), os.remove(source)
        write("/tmp/kept", read(source))
    import contextlib
    for how in WAYS:
        on(1, write, "/tmp/kept", ""), error_on(1, move, how)
        assert on(1, read, "/tmp/kept") == "data"
    """
    on_full_disk(lab, "moved", program.replace("WAYS", "[str]"))
    beside_full_disk(lab, "quota", program.replace("WAYS", "[lambda source: shutil.copystat(source, 'empty')]"))


def test_closing_waits_on_a_disk_with_quotas(lab):
    """The full file stands for an exceeded quota, which needs a kernel module."""
    script = """mkdir /mnt/limits /mnt/limits-full; truncate -s 3G /mnt/limits.img
        mkfs.ext4 -q -N 200000 -J size=4 /mnt/limits.img; mount -o loop,usrquota /mnt/limits.img /mnt/limits
        mount -t tmpfs -o size=4k none /mnt/limits-full; cd /mnt/limits-full; echo >ballast
        touch empty ../limits/empty; chown me empty ../limits; mount --bind empty ../limits/empty"""
    lab.as_root(0, script)
    program = """
    def move():
        write("/tmp/original", "data")
        try:
            write("/mnt/limits/empty", "data"), os.remove("/tmp/original")
        except OSError:
            pass
    error_on(1, move)
    assert on(1, read, "/tmp/original") == "data"
    """
    finish(lab.program(program, share=".:/mnt/limits"))


def test_nothing_is_changed_after_a_failed_write(lab):
    program = """
    def then(change):
        os.write(os.open("empty", os.O_WRONLY), b"copy")
        change()
    changes = [
        lambda: os.replace("empty", "only"),
        lambda: os.remove("only"),
        lambda: os.truncate("only", 1),
        lambda: open("only", "w").close(),
        lambda: os.write(os.open("only", os.O_WRONLY), b"y"),
        lambda: open("done", "x"),
        lambda: os.link("empty", "done"),
        lambda: os.mkdir("done"),
        lambda: os.system("rm only 2>/dev/null"),
    ]
    for change in changes:
        assert "No space left" in error_on(1, then, change)
        assert read("only") == original and not os.path.exists("done")
    def overwrite_at_once():
        journal, data = os.open("empty", os.O_WRONLY), os.open("only", os.O_WRONLY)
        os.write(journal, b"copy"), os.write(data, b"y")
    error_on(1, overwrite_at_once)
    error_on(1, os.system, "tr x y <only >new 2>/dev/null && mv new only 2>/dev/null")
    assert read("only") == original
    on(1, os.remove, "ballast")
    """
    on_full_disk(lab, "changes", program)


def test_a_failed_write_stops_a_submission(lab):
    program = """
    def move():
        write("empty", "copy"), on(2, os.remove, "only")
    assert "No space left" in error_on(1, move) and read("only") == original
    error_on(1, lambda: (write("empty", "copy"), os.remove("only")))
    assert read("only") == original
    """
    beside_full_disk(lab, "children", program)


def test_of_many_quick_tasks_exactly_those_fail_whose_writes_do(lab):
    program = """
    project = os.path.dirname(__file__)
    def save(n):
        write("empty" if n % 7 == 0 else f"{project}/{n}", "text")
        return {"n": n}
    def outcome(get):
        try:
            return get()["n"]
        except OSError as error:
            return error.errno == errno.ENOSPC and "full"
    task, expected = zmesh.remote(save), [n if n % 7 else "full" for n in range(300)]
    refs = [task.remote(n) for n in range(300)]
    assert [outcome(lambda: zmesh.get(ref)) for ref in refs] == expected
    with zmesh.Executor(2) as pool:
        assert [outcome(future.result) for future in [pool.submit(save, n) for n in range(300)]] == expected
    assert all(read(f"{project}/{n}") == "text" for n in range(300) if n % 7)
    """
    beside_full_disk(lab, "many", program)


def test_a_task_can_remove_the_file_that_it_has_failed_to_write(lab):
    program = """
    def save():
        try:
            write("part", "y")
        finally:
            os.remove("part")
    assert "No space left" in error_on(1, save) and not os.path.exists("part")
    """
    on_full_disk(lab, "cleanup", program)


def test_the_end_of_another_call_does_not_let_a_failed_one_go_on(lab):
    program = """
    import asyncio
    @zmesh.remote(resources={"h1": 1})
    class Saver:
        def __init__(self):
            self.released = asyncio.Event()
        async def save(self):
            os.write(os.open("empty", os.O_WRONLY), b"copy")
            await self.released.wait()
            os.replace("empty", "only")
        async def other(self):
            pass
        async def release(self):
            self.released.set()
    saver = Saver.remote()
    saving = saver.save.remote()
    error_on(0, zmesh.get, saver.other.remote()), zmesh.get(saver.release.remote()), error_on(0, zmesh.get, saving)
    assert read("only") == original
    """
    on_full_disk(lab, "calls", program)


PROGRAMS = {
    "mapped writes precede later changes": """
        import mmap
        def fill(name, announce):
            with open(f"{name}.data", "w+b") as file, open(f"{name}.log", "a", 1) as log:
                file.truncate(300_000)
                memory = mmap.mmap(file.fileno(), 0)
                memory[:] = b"x" * len(memory)
                announce(log)
                wait_for(f"{name}.seen")
        ways = {
            "rename": (lambda log: os.rename("rename.log", "done"), lambda: os.path.exists("done")),
            "marker": (lambda log: os.mkdir("marker"), lambda: os.path.exists("marker")),
            "same": (
                lambda log: os.pwrite(os.open("same.data", os.O_RDWR), b"!", 400_000),
                lambda: os.path.exists("same.data") and os.path.getsize("same.data") > 400_000,
            ),
            "line": (lambda log: print(file=log), lambda: os.path.exists("line.log") and read("line.log")),
        }
        for name, (announce, is_announced) in ways.items():
            task = begin(1, fill, name, announce)
            while not is_announced():
                time.sleep(0.001)
            found = read(f"{name}.data").count("x")
            write(f"{name}.seen", ""), zmesh.get(task)
            assert found == 300_000, name
    """,
    "fcntl makes a file append": """
        def append(host):
            fd = os.open("log", os.O_WRONLY | os.O_CREAT)
            fcntl.fcntl(fd, fcntl.F_SETFL, os.O_APPEND)
            write(f"ready{host}", ""), [wait_for(f"ready{other}") for other in range(3)]
            for n in range(100):
                os.write(fd, b"%d%0999d\\n" % (host, n))
        everywhere(append)
        assert sorted(read("log").split()) == [f"{host}{n:0999}" for host in range(3) for n in range(100)]
    """,
    "a synchronous append has arrived when it returns": """
        def append():
            fd = os.open("journal", os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_SYNC)
            with socket.create_connection(address) as link:
                for _ in range(30):
                    os.write(fd, b"."), link.send(b"."), link.recv(1)
        listener = socket.create_server(("", 0))
        address = os.environ["ADDRESS"], listener.getsockname()[1]
        task, (link, _) = begin(1, append), listener.accept()
        for count in range(1, 31):
            assert link.recv(1) and os.path.getsize("journal") == count
            link.send(b".")
        zmesh.get(task)
    """,
    "an append under a lock knows its offset": """
        @zmesh.remote(resources={"h1": 1})
        class Packer:
            def __init__(self):
                self.file = open("pack", "ab", 0)
            def add(self):
                fcntl.flock(self.file, fcntl.LOCK_EX), self.file.write(b"host"), fcntl.flock(self.file, fcntl.LOCK_UN)
                return self.file.tell()
        packer = Packer.remote()
        for _ in range(3):
            assert zmesh.get(packer.add.remote()) == os.path.getsize("pack")
            with open("pack", "a") as file:
                file.write("laptop")
    """,
    "a file that is open for appending can be mapped": """
        import mmap
        def use():
            with open("records", "a+b", 0) as file:
                file.write(b"abc")
                with mmap.mmap(file.fileno(), 0) as memory:
                    memory[1:2] = memory[:1]
                file.write(b"d")
        if tuple(map(int, os.uname().release.split(".")[:2])) >= (6, 6):
            on(1, use)
            assert read("records") == "aacd"
        else:
            assert "Before Linux 6.6" in error_on(1, use)
    """,
    "a file that is replaced again and again can be touched": """
        write("state", "")
        task = begin(1, lambda: [(os.utime("state"), os.chmod("state", 0o644)) for _ in range(100)])
        while not zmesh.wait([task], timeout=0)[0]:
            write("new", ""), os.replace("new", "state")
        zmesh.get(task)
    """,
}


@pytest.mark.parametrize("name", PROGRAMS)
def test_program(lab, name):
    finish(lab.program(PROGRAMS[name], ADDRESS=lab.address(0)))
