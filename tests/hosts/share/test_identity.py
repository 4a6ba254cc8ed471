"""Files and directories are identified by device and inode, and cached blocks by their contents."""

import pytest

from tests.hosts.share.machines import HOME, finish
from tests.until import until

pytestmark = pytest.mark.slow

PROGRAMS = {
    "a directory is not confused with its successor": """
        @zmesh.remote(resources={"h1": 1})
        class Shell:
            def enter(self):
                self.fd = os.open("run", os.O_RDONLY)
            def run(self, name, *args):
                getattr(os, name)("data", *args, dir_fd=self.fd)
        shell = Shell.remote()
        for number, leave in enumerate([os.rename, lambda old, new: shutil.rmtree(old)]):
            os.makedirs("run", exist_ok=True), zmesh.get(shell.enter.remote())
            leave("run", f"old{number}"), os.mkdir("run"), write("run/data", "only copy")
            for use in ("remove",), ("open", os.O_WRONLY | os.O_CREAT | os.O_TRUNC), ("stat",):
                error_on(0, zmesh.get, shell.run.remote(*use))
            assert "FileExistsError" in error_on(1, os.mkdir, "run/data")
            on(1, os.mkdir, "run/new")
            assert on(1, read, "run/data") == read("run/data") == "only copy"
    """,
    "tasks follow the program into a new directory of the same name": """
        task = zmesh.remote(resources={"h1": 1})(write)
        for text in "abc":
            os.mkdir("run"), os.chdir("run"), zmesh.get(task.remote("out", text))
            assert read("out") == text
            os.chdir(".."), shutil.rmtree("run")
    """,
    "an open file is not found by its name": """
        import tempfile
        def use():
            with tempfile.TemporaryFile("w+", dir=".") as file, open("first", "w") as linked:
                file.write("text"), file.flush(), os.link("first", "second")
                return read(f"/dev/fd/{file.fileno()}"), os.fstat(linked.fileno()).st_nlink
        assert on(1, use) == ("text", 2)
    """,
    "a file that stays open for reading is current in the next call": """
        import mmap
        @zmesh.remote(resources={"h1": 1})
        class Reader:
            def __init__(self):
                self.memory = mmap.mmap(os.open("weights", os.O_RDONLY), 0, access=mmap.ACCESS_READ)
            def letters(self, count):
                return {*self.memory[:count]}
        write("weights", "a" * 3_000_000), time.sleep(0.1)
        reader = Reader.remote()
        zmesh.get(reader.letters.remote(10))
        for letter in b"bc":
            with open("weights", "r+b") as file:
                file.write(bytes([letter]) * 3_000_000)
            assert zmesh.get(reader.letters.remote(None)) == {letter}
        with open("weights", "r+b") as file, mmap.mmap(file.fileno(), 0) as memory:
            for letter in b"def":  # writing to a page that is already dirty changes no timestamp
                memory[:] = bytes([letter]) * 3_000_000
                assert zmesh.get(reader.letters.remote(None)) == {letter}
    """,
    "reading a file does not keep another program from opening it": """
        write("file", "x"), time.sleep(0.1)
        readers = [begin(host, lambda: [read("file") for _ in range(400)]) for host in (1, 2)]
        while zmesh.wait(readers, num_returns=2, timeout=0)[1]:
            os.close(os.open("file", os.O_RDWR | os.O_NONBLOCK))
    """,
}


@pytest.mark.parametrize("name", PROGRAMS)
def test_program(lab, name):
    finish(lab.program(PROGRAMS[name]))


def test_files_of_two_disks_differ(lab):
    lab.as_root(0, "for path in /mnt/one /mnt/one/two; do mkdir $path; mount -t tmpfs none $path; done")
    program = """
        import numpy
        from zmesh.util.multiprocessing import Pool
        paths = "/mnt/one/two", "/mnt/one/two/x", "/mnt/one/x", "/mnt/one/two/y", "/mnt/one/two/z"
        [write(path, path) for path in paths[1:4]], os.link(*paths[3:])
        assert os.stat(paths[2]).st_ino == os.stat(paths[3]).st_ino
        def identify(host):
            listed = {entry.path: entry.inode() for entry in os.scandir(paths[0])}
            assert listed == {path: os.stat(path).st_ino for path in listed}
            return [[os.path.samefile(a, b) for a in ("/mnt/one", *paths)] for b in paths]
        local, *others = everywhere(identify)
        assert others == [local, local]
        array = numpy.memmap("/mnt/one/two/array", int, "w+", shape=4)
        def fill(index):
            array[index] = index
        with Pool(2) as pool:
            pool.map(fill, range(4))
        assert array.tolist() == [0, 1, 2, 3]
    """
    finish(lab.program(program, share=".:/mnt/one"))


def test_a_host_keeps_nothing_readable(lab):
    program = """
        token = "A TOKEN".lower()  # the source travels too
        write("small", token), write("large", token * 500_000), time.sleep(0.1)
        for host in 1, 2:
            assert on(host, read, "small") + on(host, read, "large") == token * 500_001
    """
    finish(lab.program(program))
    until(lambda: not any(map(lab.agents, range(3))))
    for host in 1, 2:
        kept = [path.read_bytes() for path in lab.path(host, f"{HOME}/.cache").rglob("*") if path.is_file()]
        assert sum(map(len, kept)) > 500_000
        assert not any(b"a token" in data for data in kept)
