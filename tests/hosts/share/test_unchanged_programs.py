"""`zmesh launch` and `zmesh exec` from a laptop whose temporary files the hosts do not have."""

import textwrap

import pytest

from tests.hosts.share.machines import FULL, NO_NAMESPACES, ROOT, Machines, finish

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def lab():
    with Machines(FULL, FULL) as machines:
        yield machines


def launch(lab, program, before=":", **variables):
    directory = lab.project()
    lab.path(0, f"{directory}/main.py").write_text(textwrap.dedent(program))
    process = lab.start(0, f"{before}; zmesh launch python main.py", directory, **variables)
    output, errors = process.communicate(timeout=200)
    assert process.returncode == 0, errors
    return output, errors


def test_a_pool_that_uses_a_temporary_directory_of_the_program_stays_local(lab):
    program = """
        import multiprocessing, os, pathlib, tempfile
        if __name__ == "__main__":
            with tempfile.TemporaryDirectory() as directory, multiprocessing.Pool(2) as pool:
                pool.map(os.mkdir, [f"{directory}/a", f"{directory}/b"])
                print(sorted(os.listdir(directory)))
    """
    output, errors = launch(lab, program)
    assert (output, "stayed local, because each host has its own /tmp/" in errors) == ("['a', 'b']\n", True)


@pytest.mark.parametrize("module", ["__main__", "helper"])
def test_a_pool_that_may_return_temporary_files_stays_local_unless_they_are_per_host(lab, module):
    helper = "from tempfile import mkstemp\ndef create(): return mkstemp()[1]\n"
    program = (helper if module == "__main__" else "from helper import create\n") + textwrap.dedent("""
        import multiprocessing, os
        if __name__ == "__main__":
            with multiprocessing.Pool(2) as pool:
                print(os.path.exists(pool.apply(create)))
    """)
    before = f"echo '{helper}' >helper.py"
    output, errors = launch(lab, program, before)
    assert (output, "set ZMESH_PER_HOST=/tmp" in errors) == ("True\n", True)
    assert launch(lab, program, before, ZMESH_PER_HOST="/tmp") == ("False\n", "zmesh: 1 call went to 1 host\n")


def test_a_pool_with_a_manager_uses_the_hosts(lab):
    program = """
        import multiprocessing
        if __name__ == "__main__":
            with multiprocessing.Manager() as manager, multiprocessing.Pool(2) as pool:
                pool.apply((seen := manager.list()).append, [1])
                print(seen)
    """
    assert launch(lab, program) == ("[1]\n", "zmesh: 1 call went to 1 host\n")


def test_ctrl_c_reaches_the_calls_on_all_hosts(lab):
    program = """
        import glob, multiprocessing, os, pathlib, signal, time
        def work(number):
            try:
                pathlib.Path(f"started{number}").touch()
                time.sleep(100)
            except KeyboardInterrupt:
                return "part"
        if __name__ == "__main__":
            if os.getpgid(0) != os.getpid():
                os.setpgid(0, 0)
            signal.signal(signal.SIGINT, signal.default_int_handler)
            with multiprocessing.Pool(2) as pool:
                results = pool.map_async(work, range(2), 1)
                while len(glob.glob("started?")) < 2:
                    time.sleep(0.05)
                try:
                    os.killpg(0, signal.SIGINT), time.sleep(100)
                except KeyboardInterrupt:
                    print(results.get())
    """
    assert launch(lab, program) == ("['part', 'part']\n", "zmesh: 2 calls went to 2 hosts\n")


def check_nested_commands(lab):
    directory = lab.project()
    lab.check(0, "echo secret | tee /tmp/notes.txt >~/notes.txt; echo text >input", directory)
    assert lab.check(0, "zmesh exec -- zmesh exec -- cp input output; cat output", directory) == "text\n"


def test_a_command_starts_another_one(lab):
    check_nested_commands(lab)


@pytest.mark.parametrize("inner", [1, 2])
def test_a_task_starts_a_program_whose_tasks_use_the_shared_directory(lab, inner):
    program = f"""
        if sys.argv[1:]:
            on({inner}, write, "output", "text")
        else:
            on(1, subprocess.check_output, [sys.executable, "main.py", "inner"])
            print(read("output"))
    """
    assert finish(lab.program(program, before="touch /tmp/notes.txt")) == "text\n"


@pytest.mark.parametrize("path", ["/tmp/notes.txt", "/home/me/notes.txt"])
def test_the_tasks_of_such_a_program_are_fenced_on_other_hosts(lab, path):
    program = f"""
        if sys.argv[1:]:
            on(2, os.system, "cat {path} 2>/dev/null")
        else:
            on(1, subprocess.check_output, [sys.executable, "main.py", "inner"])
    """
    process = lab.program(program, before=f"touch {path}")
    _, errors = process.communicate(timeout=100)
    assert (process.returncode, f"{path} is not shared" in errors) == (1, True), errors


def test_a_pool_stays_local_if_the_host_cannot_check_what_an_import_writes():
    program = "import multiprocessing\nif __name__ == '__main__': print(multiprocessing.Pool(2).map(abs, [-1]))"
    with Machines(FULL, start=False) as lab:
        lab.up(1, prefix="python -m tests.portable.emulation", PYTHONPATH=str(ROOT))
        output, errors = launch(lab, program, ZMESH_PER_HOST="/")
    assert (output, "stayed local" in errors, "needs Linux" in errors) == ("[1]\n", True, True), errors


def test_a_guarded_command_starts_another_one():
    with Machines(NO_NAMESPACES) as lab:
        check_nested_commands(lab)


def test_a_command_launches_a_program(lab):
    directory = lab.project()
    program = "import multiprocessing\nif __name__ == '__main__': print(multiprocessing.Pool(2).map(abs, [-1]))"
    lab.path(0, f"{directory}/main.py").write_text(program)
    output = lab.check(0, "touch /tmp/notes.txt; zmesh exec -- zmesh launch python main.py 2>&1 | sort", directory)
    assert output == "[1]\nzmesh: 1 call went to 1 host\n"


def test_a_process_substitution_of_a_remote_client_is_refused(lab):
    process = lab.start(0, "zmesh exec -- cat <(echo text)", lab.project())
    _, errors = process.communicate(timeout=100)
    assert (process.returncode, "Pipe the data to it" in errors) == (2, True), errors
