"""Every interface sees the program's directory with no setting, twice in a row, and without a word."""

import pytest

from tests.hosts.share.machines import finish

pytestmark = pytest.mark.slow

COMMON = """
    def convert(name):
        write(f"out/{name}", read(Path(__file__).parent / "in" / name).upper())
        return socket.gethostname()
    def check(hosts):
        assert "host-0" not in list(hosts) and [read(f"out/{name}") for name in "abcd"] == list("ABCD")
        shutil.rmtree("out"), os.mkdir("out")
    if True:
"""
FILES = "mkdir -p in out; for name in a b c d; do printf $name >in/$name; done"
PROGRAMS = {
    "pools": """
        from zmesh.util.multiprocessing import Pool
        with Pool() as pool:
            check(pool.map(convert, "abcd"))
        with zmesh.Executor() as executor:
            check(executor.map(convert, "abcd"))
        check(zmesh.map(convert, "abcd"))
    """,
    "actors, generators and nested tasks": """
        @zmesh.remote
        class Converter:
            async def run(self):
                return [*map(convert, "abcd")]
        check(zmesh.get(Converter.remote().run.remote()))
        check(map(zmesh.get, zmesh.remote(lambda: (yield from map(convert, "abcd"))).remote()))
        check(on(1, lambda: [on(2, convert, name) for name in "abcd"]))
    """,
    "runtime environments": """
        for runtime_env in {"working_dir": "."}, {"env_vars": {"PYTHONHASHSEED": "1"}}:
            with zmesh.init(runtime_env=runtime_env):
                check(zmesh.map(convert, "abcd"))
    """,
    "joblib and dask": """
        import dask, joblib, zmesh.util.dask, zmesh.util.joblib
        zmesh.util.joblib.register()
        check(joblib.Parallel(4, backend="zmesh")(map(joblib.delayed(convert), "abcd")))
        check(dask.compute(*map(dask.delayed(convert), "abcd"), scheduler=zmesh.util.dask.get))
    """,
    "memo and Store": """
        from zmesh.util.checkpoint import Store
        zmesh.init(memo="memo")
        @zmesh.remote(memo=True)
        def square(x):
            with open("calls", "a") as file:
                file.write(".")
            return x * x
        assert zmesh.get([square.remote(x) for x in range(4)]) == [0, 1, 4, 9] and read("calls") == "...."
        store = Store("store")
        on(1, store.save, "key", os.getpid())
        assert on(2, store.load, "key") == store.load("key") == os.getpid()
    """,
    "Data": """
        import zmesh.data
        for n in range(3):
            write(f"in/{n}.csv", f"x\\n{n}\\n")
        rows = zmesh.data.read_csv(glob.glob("in/*.csv"))
        rows.map(lambda row: {"x": row["x"] + len(read("in/a"))}).write_parquet("out")
        assert zmesh.data.read_parquet("out").sum("x") == 6
        shutil.rmtree("out")
    """,
    "Tune and Train": """
        import tempfile
        from zmesh import train, tune
        source = os.path.abspath("in/a")
        def objective(config):
            with tempfile.TemporaryDirectory() as folder:
                write(f"{folder}/state", read(source))
                train.report({"score": 1}, checkpoint=train.Checkpoint.from_directory(folder))
        run_config = tune.RunConfig(storage_path=os.path.abspath("runs"), verbose=0)
        results = [*tune.Tuner(objective, param_space={"x": tune.grid_search([1, 2])}, run_config=run_config).fit()]
        scaling = train.ScalingConfig(num_workers=2)
        results.append(train.DataParallelTrainer(objective, scaling_config=scaling, run_config=run_config).fit())
        assert [read(f"{result.checkpoint.path}/state") for result in results] == ["a"] * 3
    """,
}


@pytest.mark.parametrize("name", PROGRAMS)
def test_interface(lab, name):
    directory = lab.project(COMMON + PROGRAMS[name])
    for _ in range(2):
        lab.check(0, f"{FILES}; python main.py", directory)


def test_shell_jobs(lab):
    script = f"""{FILES}
        ln -s $PWD ~/entered; cd ~/entered
        mkdir bin; echo 'tr a-z A-Z' >bin/upper; chmod +x bin/upper; PATH=$PWD/bin:$PATH
        ls in | zmesh map 'upper <in/{{}} >out/{{}}; hostname >>hosts'
        echo 'def read(name): return open(f"out/{{name}}").read()' >tools.py
        ls out | zmesh map -k --call tools:read
        grep -c 'host-[12]' hosts
    """
    assert lab.check(0, script, lab.project()).split() == [*"ABCD", "4"]


def test_shell_jobs_have_a_temporary_directory_if_the_command_has_the_systems(lab):
    assert lab.check(0, "TMPDIR=/var/tmp zmesh map 'echo $TMPDIR/{}' ::: a", lab.project()) == "/tmp/a\n"


def test_commands_find_the_libraries_in_shared_directories(lab):
    script = """
        export LD_LIBRARY_PATH=/opt/own:$PWD/lib
        zmesh map --share . printenv ::: LD_LIBRARY_PATH
    """
    project = lab.project()
    assert lab.check(0, script, project) == f"{project}/lib\n"


def test_shell_jobs_may_start_above_a_shared_directory(lab):
    script = "mkdir -p above; zmesh map --share above --wd ~ 'echo {} >above/{}' ::: a b 2>&1; cat above/*"
    output = lab.check(0, script)
    assert output.split()[-2:] == ["a", "b"], output


def test_a_job_shares_the_directories_of_its_host(lab):
    directory = lab.project("""
        os.makedirs(data := os.path.expanduser("~/job-data"), exist_ok=True)
        zmesh.init(share=[data])
        everywhere(lambda host: write(f"{data}/{host}", ""))
        print("found", *sorted(os.listdir(data)))
    """)
    command = "ZMESH_PER_HOST=~/job-data zmesh run --working-dir . -- python main.py 2>&1"
    assert "found 0 1 2" in lab.check(0, command, directory, ZMESH_SHARE=".")


@pytest.mark.parametrize("runtime_env", [None, {"working_dir": "."}])
def test_a_detached_actor_keeps_a_snapshot(lab, runtime_env):
    create = f"""
        import reader
        zmesh.init(runtime_env={runtime_env})
        actor = zmesh.remote(reader.Reader).options(name="reader", lifetime="detached").remote()
        assert {bool(runtime_env)} or "outlive" in error_on(0, zmesh.get, actor.read.remote(__file__))
    """
    module = "printf 'class Reader:\\n def read(self, name): return open(name).read()' >reader.py"
    finish(lab.program(create, before=f"{FILES}; {module}"))
    use = """
        actor = zmesh.get_actor("reader")
        assert zmesh.get(actor.read.remote("in/a")) == "a"
        zmesh.kill(actor)
    """
    finish(lab.program(use))


def test_serve_keeps_a_snapshot(lab):
    deploy = """
        import reader
        from zmesh import serve
        serve.run(serve.deployment(num_replicas=2)(reader.Reader).bind(), name="reader", route_prefix=None)
    """
    module = "printf 'class Reader:\\n def __call__(self, name): return open(name).read()' >reader.py"
    finish(lab.program(deploy, before=f"{FILES}; {module}"))
    use = """
        from zmesh import serve
        handle = serve.get_app_handle("reader")
        assert [handle.remote("in/a").result() for _ in range(6)] == ["a"] * 6
        assert "outlive the program" in error_on(0, handle.remote(__file__).result)
        serve.shutdown()
    """
    finish(lab.program(use))


def test_a_pool_writes_to_an_inherited_memmap_only_in_a_shared_directory(lab):
    program = """
        import numpy, pytest
        from zmesh.util.multiprocessing import Pool
        inside, outside = (numpy.memmap(path, int, "w+", shape=8) for path in ("inside", "/tmp/outside"))
        outside[:] = range(8)
        def copy(index):
            inside[index] = outside[index]
        def clear(index):
            outside[index] = 0
        with Pool(4) as pool:
            pool.map(copy, range(8))
            assert inside.tolist() == [*range(8)]
        with Pool(4) as pool, pytest.raises(Exception, match="Add the directory to ZMESH_SHARE"):
            pool.map(clear, range(8))
    """
    finish(lab.program(program))


def test_a_pools_import_of_a_module_leaves_its_earlier_output(lab):
    module = """
import pathlib, shutil
shutil.rmtree("out", ignore_errors=True)
pathlib.Path("out").mkdir()
pathlib.Path("out/rows").write_text("header")
def work(row):
    with open("out/rows", "a") as file: file.write(row)
"""
    program = """
        import output
        from zmesh.util.multiprocessing import Pool
        for row in "12":
            with Pool(1) as pool:
                pool.apply(output.work, [row])
        assert read("out/rows") == "header12"
    """
    finish(lab.program(program, before=f"cat >output.py <<'END'{module}END\npython main.py || exit"))
