"""A file that is locked and mapped for writing is used by one machine at a time."""

import textwrap

import pytest

from tests.hosts.share.machines import finish

pytestmark = pytest.mark.slow

# Like LMDB: each user holds a shared lock for as long as it relies on the mapping.
ATTACH = """
import contextlib, mmap
Path("memory").write_bytes(bytes(4096))

@contextlib.contextmanager
def attached(lock):
    with open("memory", "r+b") as file:
        lock(file, fcntl.LOCK_SH)
        with mmap.mmap(file.fileno(), 0) as memory:
            yield memory
"""


def run(lab, program):
    finish(lab.program(ATTACH + textwrap.dedent(program)))


@pytest.mark.parametrize("lock", ["lockf", "flock"])
def test_hosts_take_turns(lab, lock):
    program = f"""
        def count(host):
            write(f"ready{{host}}", ""), wait_for(f"ready{{3 - host}}")
            for _ in range(10):
                with attached(fcntl.{lock}) as memory:
                    value = memory[0]
                    time.sleep(0.02)
                    memory[0] = value + 1
        zmesh.get([begin(host, count, host) for host in (1, 2)])
        assert Path("memory").read_bytes()[0] == 20
    """
    run(lab, program)


def test_a_long_wait_for_a_turn_is_an_error(lab):
    program = """
        def use():
            with attached(fcntl.lockf) as memory:
                memory[0] += 1
        with attached(fcntl.lockf):
            assert "one machine at a time" in error_on(1, use)
        on(1, use)
        assert Path("memory").read_bytes()[0] == 1
    """
    run(lab, program)


def test_files_that_are_only_locked_need_no_turn_whatever_their_names(lab):
    program = """
        def hold(host):
            with open("db-shm", "r+b") as file:
                fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB), file.read()
                write(f"ready{host}", ""), [wait_for(f"ready{other}") for other in range(3)]
        write("db-shm", "x" * 9000)
        everywhere(hold)
    """
    run(lab, program)
