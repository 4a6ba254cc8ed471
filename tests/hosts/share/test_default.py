"""With no setting, tasks see the program's directory, and import its code from an archive."""

import pytest

from tests.hosts.share.machines import FULL, HOME, PRELUDE, Machines, finish
from tests.until import HANGS_S, until

pytestmark = pytest.mark.slow


def twice(lab, program, before=":", command="python main.py", **variables):
    directory = lab.project(program)
    lab.check(0, before, directory)
    for _ in range(2):
        lab.check(0, command, directory, **variables)
    return lab.path(0, directory)


def test_the_script_the_working_directory_and_their_links_are_shared(lab):
    program = """
        here = Path(__file__).parent
        for host in 1, 2:
            assert on(host, lambda: (os.getcwd(), read("../disk/in") + read(here / "data/in"))) == (os.getcwd(), "xx")
            for path in here / "out", Path("out"), here / "data/out":
                on(host, write, path, f"{host} {os.getpid()}")
                assert read(path) == f"{host} {os.getpid()}"
    """
    before = "mkdir -p ~/elsewhere/{start,disk}; printf x >~/elsewhere/disk/in; ln -s ~/elsewhere/disk data"
    twice(lab, program, before, "script=$PWD/main.py; cd ~/elsewhere/start; python $script")


def test_shell_jobs_use_all_hosts_and_the_directory(lab):
    script = "seq 6 | zmesh map 'sleep 0.2; hostname >part{}'; sort -u part*; cd; zmesh map echo ::: home"
    assert lab.check(0, script, lab.project()).split() == ["host-1", "host-2", "home"]


def test_a_client_with_a_numeric_address_asks_no_name_server(lab):
    directory = lab.project("assert on(1, bytes.upper, b'a' * 2**23) == b'A' * 2**23")
    lab.path(0, f"{directory}/sitecustomize.py").write_text(
        "import sys\n"
        "def note(event, arguments):\n"
        "    if event == 'socket.getaddrinfo':\n"
        f"        print(arguments[0], file=open('{directory}/names', 'a'), flush=True)\n"
        "sys.addaudithook(note)\n"
    )
    names = lab.check(0, "python main.py; cat names", directory, PYTHONPATH=directory).split()
    assert lab.address(1) in names
    assert set(names) <= {lab.address(1), lab.address(2)}


def test_the_repository_is_read_only_and_secrets_are_withheld_unless_the_directory_is_named(lab):
    program = """
        is_named = bool(os.environ.get("ZMESH_SHARE"))
        assert on(1, read, ".git/HEAD") == on(1, read, "sub/.git/HEAD") == "ref"
        assert on(1, glob.glob, "**/.env*") == (["sub/.env.local"] if is_named else [])
        assert on(1, os.path.exists, ".env") == is_named
        changes = [lambda path=path: write(path, "ref") for path in (".git/HEAD", ".git/hook", "sub/.git/HEAD")]
        changes += [lambda: os.mkdir(".git/new"), lambda: os.rename(".git", "moved"), lambda: read(".env")]
        changes += [lambda: (os.link("sub/.git/HEAD", "link"), write("link", "changed"))] * (not is_named)
        for change in changes:
            if is_named:
                on(1, change)
            else:
                assert f"add {os.getcwd()}" in error_on(1, change)
        assert read("sub/.git/HEAD") == "ref"
        on(1, lambda: (os.makedirs(f"clone{is_named}/.git"), write(f"clone{is_named}/.git/HEAD", "")))
    """
    directory = lab.project(program)
    lab.check(0, "mkdir -p .git sub/.git; printf ref | tee {.,sub}/.git/HEAD; touch .env sub/.env.local", directory)
    lab.check(0, "python main.py; ZMESH_SHARE=. python main.py", directory)


def test_modules_have_their_paths_and_leave_no_bytecode(lab):
    program = """
        import inspect
        def look():
            import importlib.resources, pkgutil, package.inner, space.lazy
            modules = package, package.inner, space.lazy
            paths = [module.__file__ for module in modules], package.__path__, package.inner.f.__code__.co_filename
            listed = [module.name for module in pkgutil.iter_modules(package.__path__)]
            data = importlib.resources.files(package).joinpath("data").read_text()
            return paths, listed, inspect.getsource(package.inner.f), data
        seen = on(1, look)
        assert not glob.glob("**/__pycache__", recursive=True)
        assert seen == look()
    """
    before = "mkdir package space; touch package/{__init__.py,data} space/lazy.py; echo 'def f(): 0' >package/inner.py"
    twice(lab, program, before, "python -B main.py")


def test_modules_that_are_ignored_or_new_are_imported_from_the_directory(lab):
    program = """
        with zmesh.Executor(1) as executor:
            value = lambda name: executor.submit(lambda: __import__(name).X).result()
            assert value("secret") == 1
            write(f"new{os.getpid()}.py", "X = 2")
            assert value(f"new{os.getpid()}") == 2
    """
    twice(lab, program, "echo X = 1 >secret.py; echo secret.py >.gitignore")
    assert [lab.check(host, "find .cache/zmesh/files-* -name secret.py") for host in (1, 2)] == ["", ""]


def test_a_module_that_is_rewritten_during_the_run_is_imported_as_it_is_then(lab):
    program = """
        import importlib
        for name in "by_task", "by_program", "used":
            write(name + ".py", "X = 'old'")
        import used
        def job(name):
            if name == "by_task":
                write("by_task.py", "X = 'the task'")
            module = importlib.import_module(name)
            return (importlib.reload(module) if name == "used" else module).X
        with zmesh.Executor(1) as executor:
            assert executor.submit(job, "by_task").result() == "the task"
            write("by_program.py", "X = 'the program'"), write("used.py", "X = 'reloaded'")
            assert (got := list(executor.map(job, ["by_program", "used"]))) == ["the program", "reloaded"], got
    """
    twice(lab, program)


def test_a_script_in_the_home_directory_sends_only_what_it_imports(lab):
    program = """
import importlib.metadata, warnings, helper
def work():
    with warnings.catch_warnings(record=True):
        warnings.warn("with its source line")
    return helper.X, helper.__file__, importlib.metadata.version("pytest"), traceback.format_stack()[-1]
assert on(1, work) == work()
assert "Import it in the program" in error_on(1, __import__, "private")
"""
    lab.check(0, "echo X = 1 >helper.py; touch private.py script.py")
    lab.path(0, f"{HOME}/script.py").write_text(PRELUDE + program)
    lab.check(0, "python script.py; python script.py")
    assert lab.check(1, "find .cache/zmesh/files-* -name private.py") == ""


def test_a_host_never_runs_its_older_module(lab):
    program = """
        import near, far.inner
        def values():
            import near, far.inner, far.lazy
            return near.X, far.inner.X, far.lazy.X
        assert on(1, values) == (0, 0, 0)
    """
    directory = lab.project(program)
    for machine in 0, 1:
        script = f"mkdir -p {directory} ~/lib/far; echo X = {machine} | tee {directory}/near.py"
        lab.check(machine, f"{script} ~/lib/far/{{__init__,inner,lazy}}.py")
    lab.check(0, "python main.py", directory, PYTHONPATH=f"{HOME}/lib")


def test_imports_go_on_while_the_laptop_is_offline():
    program = """
        def work():
            write("/tmp/started", ""), wait_for("/tmp/offline")
            import lazy.inner, numpy, xml.dom.minidom
            try:
                import absent
            except ImportError:
                write("/tmp/imported", "")
        on(1, work)
    """
    with Machines(FULL) as lab:
        process = lab.program(program, before="mkdir lazy; touch lazy/{__init__,inner}.py", share="")
        until(lab.path(1, "/tmp/started").exists)
        lab.link_down(0), lab.path(1, "/tmp/offline").touch()
        until(lab.path(1, "/tmp/imported").exists)
        lab.link_up(0)
        process.communicate()
        assert process.returncode == 0


def test_a_subprocess_imports_from_an_unshared_entry_of_the_python_path(lab):
    program = """
        import distant
        assert on(1, subprocess.check_output, [sys.executable, "-c", "import distant; print(distant.X)"]) == b"1\\n"
    """
    lab.check(0, "mkdir -p lib; echo X = 1 >lib/distant.py")
    lab.check(0, "PYTHONPATH=~/lib python main.py", lab.project(program))


def test_an_unshared_working_directory_is_never_replaced_by_the_hosts(lab):
    program = """
        assert on(1, abs, -1) == 1
        error_on(1, write, "result", "")
        error_on(1, read, "a.input")
    """
    lab.check(0, f"cd /tmp; touch a.input; python {lab.project(program)}/main.py")
    assert not lab.path(1, "/tmp/result").exists()


def test_a_program_on_its_own_host_starts_no_agent(lab):
    program = "write('out', str(on(1, os.getpid))), wait_for('go')"
    lab.check(1, "mkdir -p own; touch own/main.py")
    lab.path(1, f"{HOME}/own/main.py").write_text(PRELUDE + program)
    process = lab.start(1, "python main.py", f"{HOME}/own")
    until(lab.path(1, f"{HOME}/own/out").exists)
    until(lambda: not lab.agents(1))
    lab.path(1, f"{HOME}/own/go").touch()
    finish(process)


def test_a_directory_that_a_job_has_just_filled_keeps_its_times_while_tar_reads_it(lab):
    job = "mkdir -p o{}/sub; seq 100 >o{}/f; seq 9 >o{}/sub/g; tar czf o{}.tgz o{} && rm -r o{}"
    assert lab.check(0, f"seq 60 | zmesh map '{job}'; ls *.tgz | wc -l", lab.project()).split() == ["60"]


def test_actors_keep_their_cpus_while_their_code_arrives(lab):
    program = """
        import socket, large
        @zmesh.remote(num_cpus=1)
        class Probe:
            def host(self):
                return socket.gethostname()
        probes = [Probe.remote() for _ in range(4)]
        assert sorted(zmesh.get([probe.host.remote() for probe in probes])) == ["host-1"] * 2 + ["host-2"] * 2
    """
    twice(lab, program, command="base64 </dev/urandom | head -100000 | sed 's/^/#/' >large.py; python main.py")


def test_a_directory_whose_name_is_not_utf8_is_refused_even_if_hosts_have_one(lab):
    enter = r"mkdir -p /tmp/$'d\xff'; cd /tmp/$'d\xff'"
    for host in 1, 2:
        lab.check(host, enter)
    process = lab.start(0, f"{enter}; touch in; zmesh map cat ::: in")
    errors = process.communicate(timeout=HANGS_S)[1]
    assert (process.returncode, "is not shared" in errors) == (1, True), errors
