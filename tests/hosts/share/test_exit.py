"""A program's exit waits for the files that workers write, or fails."""

import time

import pytest

from tests.hosts.share.machines import FULL, Machines, finish
from tests.until import HANGS_S, until

pytestmark = pytest.mark.slow

RATE, SIZE = 1e6, 13_000_000  # the transfer outlasts all of the usual limits together
SAVER = f"""
    import atexit, threading
    def save():
        Path("state").write_bytes(os.urandom({SIZE}))
    @zmesh.remote(resources={{"h1": 1}})
    class Model:
        def run(self, function, *args):
            function(*args)
        def __ray_shutdown__(self):
            getattr(sys, "at_shutdown", int)()
    model = Model.remote()
    run = lambda *args: zmesh.get(model.run.remote(*args))
"""


@pytest.fixture(scope="module")
def slow_lab():
    with Machines(FULL, rate=RATE) as machines:
        yield machines


@pytest.mark.parametrize(
    "statement",
    [
        "run(atexit.register, save)",
        "run(setattr, sys, 'at_shutdown', save)",
        "run(lambda: threading.Thread(target=save).start())",
    ],
)
def test_a_slow_link_does_not_cut_a_file_short(slow_lab, statement):
    process = slow_lab.program(f"{SAVER}\n    {statement}")
    finish(process)
    assert (process.directory / "state").stat().st_size == SIZE


def test_an_outage_does_not_cut_a_file_short(slow_lab):
    process = slow_lab.program(f"{SAVER.replace(str(SIZE), '3_000_000')}\n    run(atexit.register, save)")
    until((process.directory / "state").exists)
    slow_lab.link_down(0)
    time.sleep(8)
    slow_lab.link_up(0)
    errors = process.communicate(timeout=2 * HANGS_S)[1]
    assert (process.returncode, (process.directory / "state").stat().st_size) == (0, 3_000_000), errors


def test_exit_waits_for_a_file_whose_opening_is_queued_behind_other_writes():
    program = """
    def start(name):
        threading.Thread(target=Path(name).write_bytes, args=[os.urandom(1_000_000)]).start()
    others = [Model.options(num_cpus=0).remote() for _ in range(2)]
    run(lambda: setattr(sys, "at_shutdown", lambda: write("last", "words")))
    zmesh.get([other.run.remote(start, f"other{n}") for n, other in enumerate(others)])
    """
    with Machines(FULL, rate=150e3) as lab:
        finish(process := lab.program(SAVER + program))
        assert (process.directory / "last").read_text() == "words"


def test_a_file_that_is_cut_short_fails_the_program(lab):
    program = """
    def save_slowly():
        with open("state", "w", 1) as file:
            print("first half", file=file), time.sleep(999)
    run(atexit.register, save_slowly)
    sys.own = open("own", "w")
    sys.own.write("flushed")
    """
    process = lab.program(SAVER + program)
    errors = process.communicate(timeout=2 * HANGS_S)[1]
    assert (process.returncode, (process.directory / "own").read_text()) == (1, "flushed"), errors
    assert "/state was still being written" in errors


def test_a_write_that_fails_at_exit_fails_shutdown(lab):
    lab.as_root(0, "mkdir -p /mnt/last; mount -t tmpfs -o size=4k none /mnt/last")
    program = """
    def buffer():
        sys.file = open("/mnt/last/state", "wb", 100_000)
        sys.file.write(bytes(50_000))
    run(buffer)
    assert "/mnt/last/state has failed: No space left" in error_on(0, zmesh.shutdown)
    """
    finish(lab.program(SAVER + program, share=".:/mnt/last"))


def test_so_does_one_that_fails_when_a_pool_is_joined(lab):
    lab.as_root(0, "mkdir -p /mnt/pool; mount -t tmpfs -o size=4k none /mnt/pool")
    program = """
    from zmesh.util.multiprocessing import Pool
    def buffer():
        sys.file = open("/mnt/pool/log", "ab", 100_000)
        sys.file.write(bytes(50_000))
    pool = Pool(1, options={"resources": {"h1": 1}})
    pool.apply(buffer), pool.close(), pool.join()
    assert "/mnt/pool/log has failed: No space left" in error_on(0, zmesh.shutdown)
    """
    finish(lab.program(program, share=".:/mnt/pool"))
