"""What jobs and libraries write reaches the user from each kind of host, or the program fails and says why."""

import pytest

from tests.hosts.share.machines import FULL, HOME, NO_FUSE, NO_NAMESPACES, Machines
from tests.until import HANGS_S

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", params=[FULL, NO_NAMESPACES, NO_FUSE])
def lab(request):
    with Machines(request.param, request.param) as lab:
        lab.ability = request.param
        yield lab


def run(lab, script, directory, **variables):
    process = lab.start(0, script, directory, **variables)
    output, errors = process.communicate(timeout=3 * HANGS_S)
    return process.returncode, output.strip(), errors


def test_a_job_and_its_tasks_use_its_directories(lab):
    directory = lab.project("""
        assert everywhere(lambda host: read("input") + read("../data/input") + read("link")) == ["pdd"] * 3
        write("../data/of-job", "job")
        everywhere(lambda host: write(f"of-{host}", os.getcwd()))
    """)
    lab.check(0, "printf p >input; mkdir -p ../data; printf d >../data/input; ln -s ~/work/data/input link", directory)
    for _ in range(2):
        status, _, errors = run(lab, "PYTHONPATH=$PWD zmesh run --share ../data -- python $PWD/main.py", directory)
        assert lab.path(0, f"{HOME}/work/data/of-job").read_text() == "job", errors
        if lab.ability == NO_FUSE:
            assert (status, "read-only snapshot" in errors) == (1, True), errors
        else:
            lines = [line for line in errors.splitlines() if "is waiting" not in line]  # as on a busy machine
            assert (status, len(lines)) == (0, 2), errors
            paths = [lab.path(0, f"{directory}/of-{host}").read_text() for host in range(3)]
            assert lab.ability != FULL or paths == [directory] * 3


def test_a_job_finds_its_files_by_absolute_paths_or_fails(lab):
    directory = lab.project()
    lab.check(0, 'echo "ls $PWD 2>/dev/null; exit 0" >list.sh', directory)
    status, output, errors = run(lab, "zmesh run -- sh list.sh", directory)
    if lab.ability == FULL:
        assert (status, output.split()) == (0, ["list.sh", "main.py"]), errors
    else:
        assert (status, "can use only relative paths, because" in errors) == (1, True), errors


TASK = "python -c 'from main import *; zmesh.get([begin({}, subprocess.call, sys.argv[1:])])' sh -c "


@pytest.mark.parametrize("start", ["sh -c ", TASK.format(1), TASK.format(2)], ids=["command", "host 1", "host 2"])
def test_a_job_that_uses_other_files_fails_and_names_what_to_paste(lab, start):
    directory, name = lab.project(), f"out{len(start)}{start.count('1')}"
    lab.check(0, f"mkdir {name}")
    lab.check(
        0, f"cat >job.sh <<'END'\n{start}'echo x >{HOME}/{name}/result'\nexit $(($? > 0 && $# > 0))\nEND", directory
    )
    for host in 1, 2:
        lab.check(host, f"mkdir {name}")
    status, _, errors = run(lab, "zmesh run -- sh job.sh" + " strict" * ("python" in start), directory)
    assert (status, "export ZMESH_SHARE=" in errors, f"{HOME}/{name}" in errors) == (1, True, True), errors
    assert [lab.check(host, f"ls {name}") for host in (1, 2)] == ["", ""]
    if lab.ability == FULL and "python" not in start:
        line = next(line for line in errors.splitlines() if "export" in line)
        assert run(lab, f"{line}; zmesh run -- sh job.sh", directory)[0] == 0
        assert lab.check(0, f"cat {name}/result") == "x\n"
    status, _, errors = run(lab, f"ZMESH_PER_HOST=~/{name} zmesh run -- sh job.sh strict", directory)
    assert (status, "".join(lab.check(host, f"ls {name}") for host in (1, 2))) == (0, "result\n"), errors


def test_a_job_may_use_its_hosts_own_files_and_search_upwards(lab):
    directory = lab.project("import joblib, numpy; assert everywhere(lambda host: host) == [0, 1, 2]")
    for host in 1, 2:
        lab.check(host, "mkdir -p only-host; echo x >only-host/a")
    lab.check(0, "echo 'def test(): pass' >test_it.py; echo mine >/tmp/mine", directory)
    command = "git status; cat ~/only-host/a >$(mktemp) && touch ~/.tool && python -m pytest -q && python main.py"
    for _ in range(2):
        status, output, errors = run(lab, f"zmesh run -- '{command}'", directory)
        assert status == 0, output + errors
    for command in "cat /tmp/mine", "mkdir ~/new", "ls ~":
        status, _, errors = run(lab, f"zmesh run -- '{command}; true'", directory)
        assert (status, "is not shared" in errors) == (1, True), errors


def test_leftovers_lists_and_removes_what_a_job_has_written(lab):
    directory = lab.project()
    script = "zmesh job wait $(zmesh job submit -- 'echo x >unfetched'); zmesh leftovers"
    assert run(lab, script, directory)[1].endswith(f"{directory}/unfetched")
    assert run(lab, "zmesh leftovers --remove >/dev/null; zmesh leftovers", directory)[:2] == (0, "")


STORES = {
    "task": """
        store = Store("states")
        for host in 1, 2:
            on(host, lambda: store.save("count", store.load("count", 0) + 1))
        print(store.load("count"))
    """,
    "actor": """
        @zmesh.remote(checkpoint=Store("states"), max_restarts=-1)
        class Counter:
            count = 0
            def add(self):
                self.count += 2
                return self.count
            def __zmesh_save__(self):
                return self.count
            def __zmesh_restore__(self, count):
                self.count = count
        print(zmesh.get(Counter.options(name="counter", resources={sys.argv[1]: 1}).remote().add.remote()))
    """,
    "memo": """
        double = zmesh.remote(memo="cache", resources={sys.argv[1]: 1})(lambda name: 2 * int(name[1]))
        zmesh.get(double.remote(sys.argv[1]))
        print(2 * len(glob.glob("cache/*/*")))
    """,
}


@pytest.mark.parametrize("user", STORES)
def test_a_folder_in_the_project_is_the_same_on_all_hosts(lab, user):
    directory = lab.project(f"        from zmesh.util.checkpoint import Store{STORES[user]}")
    status, output, errors = run(lab, "python main.py h1; python main.py h2", directory)
    if lab.ability == NO_FUSE:
        assert (status, "read-only snapshot" in errors) == (1, True), errors
    else:
        assert (status, output.split(), errors) == (0, ["2", "4"], "")


def test_the_files_of_trials_arrive_inside_and_outside_the_project(lab):
    directory = lab.project("""
        from zmesh import tune
        def trial(config):
            with open("log", "a") as log:
                log.write("x")
            if read("log") == "x":
                os._exit(1)
            return 1
        for place in None, os.path.abspath("results"):
            settings = tune.RunConfig(storage_path=place, verbose=0, failure_config=tune.FailureConfig(1))
            (result,) = tune.Tuner(trial, run_config=settings).fit()
            print(read(f"{result.path}/log"), result.error)
    """)
    assert run(lab, "python main.py", directory) == (0, "xx None\nxx None", "")
