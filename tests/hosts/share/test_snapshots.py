"""A host that cannot mount has a read-only snapshot. A task gets the right files there, or fails."""

import pytest

from tests.hosts.share.machines import FULL, NO_FUSE, Machines, failure, finish

pytestmark = pytest.mark.slow

FILES = """
    mkdir in ignored large; printf a >in/a; ln -s in/a link; echo X = 1 >helper.py; touch ignored/b .env
    echo ignored >.gitignore; head -c 20000000 /dev/zero >large/c
"""


@pytest.fixture(scope="module")
def lab():
    with Machines(NO_FUSE, FULL) as machines:
        yield machines


def run(lab, program):
    finish(lab.program(program, before=FILES, share=""))


def test_tasks_read_the_files_without_a_word(lab):
    program = """
        import helper
        def look():
            beside = read(Path(helper.__file__).parent / "link")
            return beside, sorted(os.listdir("in")), os.stat("in/a").st_mtime_ns, os.path.exists("absent")
        assert on(1, look) == look()
        assert sorted(on(1, os.listdir)) == [".gitignore", "helper.py", "ignored", "in", "large", "link", "main.py"]
        write("in/a", "b")
        assert zmesh.get(zmesh.remote(resources={"h1": 1})(read).remote("in/a")) == "b"
    """
    run(lab, program)


def test_a_write_an_omitted_file_and_a_changed_one_fail_the_task(lab):
    program = """
        assert "working_dir" in error_on(1, write, "out", "")
        assert "/dev/fuse" in error_on(1, os.system, "echo 2>/dev/null >out")
        assert "16 MiB" in error_on(1, glob.glob, "large/*")
        assert "ignored files" in error_on(1, os.path.exists, "ignored/b")
    """
    run(lab, program)


def test_an_omitted_file_is_listed_as_a_file(lab):
    program = """
        assert on(1, subprocess.getoutput, "find . -type f -name huge") == "./huge"
        assert "16 MiB" in error_on(1, os.system, "cat huge 2>&-")
    """
    finish(lab.program(program, before="head -c 20000000 /dev/zero >huge", share=""))


@pytest.mark.parametrize(
    ("use", "change"),
    [
        ("read('in/a')", "echo changed >in/a"),
        ("os.path.exists('in/new')", "touch in/new"),
        ("os.listdir('in')", "touch in/new"),
        ("read('link')", "ln -sf helper.py link"),
        ("read('in/a')", "printf b >twin; touch -r in/a twin; cp -p twin in/a"),
        ("os.pread(self.file.fileno(), 9, 0)", "printf b >in/a"),
    ],
)
def test_a_call_fails_if_the_program_has_changed_what_it_uses(lab, use, change):
    program = f"""
        @zmesh.remote(resources={{"h1": 1}})
        class User:
            def __init__(self):
                self.file = open("in/a") if "self.file" in {use!r} else None
            def use(self):
                return {use}
        user = User.remote()
        zmesh.get(user.use.remote())
        os.system({change!r})
        assert "has changed since" in error_on(0, zmesh.get, user.use.remote())
    """
    run(lab, program)


def test_a_write_to_a_database_names_the_remedy(lab):
    program = """
        sqlite3.connect("db").execute("create table t (x)")
        assert "/dev/fuse" in error_on(1, lambda: sqlite3.connect("db").execute("insert into t values (1)") and None)
    """
    run(lab, program)


def test_so_does_a_generator_or_constructor_that_finds_nothing_in_an_omitted_directory(lab):
    program = """
        on_host = zmesh.remote(resources={"h1": 1})
        @on_host
        def items():
            yield from glob.glob("large/*")
        @on_host
        class Loader:
            def __init__(self):
                self.names = glob.glob("large/*")
            def get(self):
                return self.names
        assert "16 MiB" in error_on(0, lambda: zmesh.get(list(items.remote())))
        loader = Loader.remote()
        assert all("16 MiB" in error_on(0, zmesh.get, loader.get.remote()) for _ in range(2))
    """
    run(lab, program)


def test_a_new_actor_imports_the_current_code(lab):
    program = """
        @zmesh.remote(resources={"h2": 1})
        class Reader:
            def get(self):
                return __import__("helper").X
        for value in 1, 22, 333:
            write("helper.py", f"X = {value}")
            assert zmesh.get(Reader.remote().get.remote()) == value
    """
    run(lab, program)


@pytest.mark.parametrize("host", [1, 2])
def test_the_worker_of_a_pool_reloads_the_edited_source(lab, host):
    program = f"""
        import importlib, helper
        with zmesh.Executor(1, options={{"resources": {{"h{host}": 1}}}}) as executor:
            for value in 1, 22, 333:
                write("helper.py", f"X = {{value}}; get = lambda: X; get.__qualname__ = 'get'")
                importlib.reload(helper)
                assert executor.submit(helper.get).result() == value
    """
    run(lab, program)


def test_serve_deploys_the_files_of_its_directory_and_reloads_them_with_a_new_user_config(lab):
    program = """
        import zmesh.serve
        write("app.py", '''if 1:
            from zmesh import serve
            @serve.deployment(ray_actor_options={"resources": {"h1": 0.5}})
            class Model:
                def reconfigure(self, config):
                    self.weights = open("in/a").read()
                def __call__(self):
                    return self.weights
            def build(arguments):
                return Model.options(user_config=arguments).bind()
        ''')
        for weights in "first", "second":
            write("in/a", weights)
            subprocess.run(["zmesh", "serve", "deploy", "app:build", f"v={weights}"], check=True, capture_output=True)
            assert zmesh.serve.get_app_handle("default").remote().result() == weights
        zmesh.serve.shutdown()
    """
    run(lab, program)


def test_a_request_fails_if_its_handler_has_missed_a_file(lab):
    program = """
        import glob, urllib.request
        from zmesh import serve
        @serve.deployment(ray_actor_options={"resources": {"h2": 0.5}})
        def count(request):
            return len(glob.glob(request.query_params["pattern"]))
        def fetch(pattern):
            return urllib.request.urlopen(f"http://127.0.0.1:8000/?pattern={pattern}").read()
        serve.run(count.bind())
        assert on(2, fetch, "in/*") == b"1"
        assert "500" in on(2, lambda: error_on(0, fetch, "large/*"))
        assert on(2, fetch, "in/*") == b"1"
        serve.shutdown()
    """
    process = lab.program(program, before=FILES, share="")
    errors = process.communicate()[1]
    assert process.returncode == 0, errors


def test_a_working_dir_is_scratch_space_there_and_live_elsewhere(lab):
    program = """
        zmesh.init(runtime_env={"working_dir": ".", "excludes": ["large"]})
        for host in 1, 2:
            assert on(host, lambda: (write(f"out{host}", read("in/a")), read(f"out{host}"))[1]) == "a"
        assert glob.glob("out*") == ["out2"]
    """
    run(lab, program)


def test_a_pool_raises_if_nobody_has_fetched_the_error_of_a_refused_write(lab):
    program = """
        from zmesh.util.multiprocessing import Pool
        pool = Pool(1, options={"resources": {"h1": 1}})
        pool.apply_async(write, ["out", ""])
        pool.close()
        assert "read-only" in error_on(0, pool.join)
    """
    assert "could not use a file" in failure(lab.program(program, before=FILES, share=""))


def test_shell_jobs_read_there_and_fail_if_they_write(lab):
    script = f"""{FILES}
        zmesh map --on host-1 cat ::: in/a; echo
        zmesh map --on host-1 'echo >out; true' ::: 1 2>errors || grep -c working_dir errors
        zmesh map --on host-1 --trc {{}}.out 'cp {{}} {{}}.out' ::: in/a; cat in/a.out
    """
    assert lab.check(0, script, lab.project()).split() == ["a", "1", "a"]


def test_datasets_read_and_write_beyond_the_snapshot(lab):
    program = """
        import zmesh.data
        write("ignored/a.csv", "x\\n1\\n2\\n")
        on_host = {"resources": {"h1": 1}}
        rows = zmesh.data.read_csv("ignored/a.csv", ray_remote_args=on_host)
        rows.write_parquet("out", ray_remote_args=on_host)
        assert zmesh.data.read_parquet("out", ray_remote_args=on_host).sum("x") == 3
    """
    run(lab, program)
