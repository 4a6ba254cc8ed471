"""Tasks that reach for unshared files fail and name the remedy, and all others meet no error.

ZMESH_SEEDS sets the number of generated uses, in forties.
"""

import os
import sys
import sysconfig
from pathlib import Path

import pytest

from tests.hosts.share.machines import FULL, HOME, NO_FUSE, NO_NAMESPACES, UID, Machines, failure, finish
from tests.until import HANGS_S, until

pytestmark = pytest.mark.slow
SEEDS = int(os.environ.get("ZMESH_SEEDS", "2"))
LIMITS = {FULL: "", NO_NAMESPACES: "denies user namespaces", NO_FUSE: "snapshot"}


@pytest.fixture(scope="module", params=LIMITS)
def site(request):
    """Two hosts of one kind, with data of their own. The second has another home directory than the laptop."""
    with Machines(request.param, request.param, start=False) as lab:
        lab.limit = LIMITS[request.param]
        lab.as_root(0, "mkdir /mnt/data /mnt/both; chown me /mnt/data /mnt/both")
        lab.as_root(2, f"cp -a {HOME} /home/other")
        for host, home in (1, HOME), (2, "/home/other"):
            directories = f"{home}/both {home}/own /mnt/both /mnt/own"
            script = f"for d in {directories}; do mkdir $d; echo host >$d/a.txt; chown -R me $d; done"
            lab.as_root(host, script)
            lab.up(host, HOME=home)
        yield lab
        for host in 1, 2:
            assert "Traceback" not in (log := lab.path(host, f"/tmp/zmesh-{UID}/default/log").read_text()), log


def test_a_use_has_its_local_outcome_or_names_what_to_paste(site):
    script = f"cp {Path(__file__).with_name('reaches.py')} main.py; python main.py {SEEDS} {40 * SEEDS} '{site.limit}'"
    finish(site.start(0, script, site.project()), 2 * HANGS_S * SEEDS)
    for host in 1, 2:
        left = "find /home /mnt /tmp/old /tmp/tmp* -name out -o -name copied -o -name moved 2>/dev/null || :"
        assert site.check(host, left) == ""
        until(lambda host=host: not [*site.path(host, "/tmp").glob("tmp*"), *site.path(host, "/tmp").glob("old")])


def test_right_programs_meet_no_error(site):
    program = """
        import tempfile
        def work():
            import inspect, traceback, warnings
            with warnings.catch_warnings(record=True):
                warnings.warn("x"), traceback.format_stack(), inspect.stack(), inspect.getsourcefile(read)
            import matplotlib.pyplot, sklearn.linear_model
            sklearn.linear_model.LinearRegression().fit([[0], [1]], [0, 1])
            matplotlib.pyplot.plot([1]), matplotlib.pyplot.savefig("/tmp/plot.png")
            with tempfile.TemporaryDirectory() as scratch:
                write(f"{scratch}/a.c", "int main() { return 0; }")
                script = f'''
                    cc {scratch}/a.c -o {scratch}/a; {scratch}/a; git rev-parse HEAD 2>/dev/null || :
                    git config --global user.name me; git config --global user.email me@example.com
                    cd {scratch}; git init -q; git add a.c; git commit -qm first
                    mkdir -p ~/.tool/models; echo x >~/.tool/models/m; echo y >~/.toolrc; echo z >>~/.toolrc
                    echo x >/tmp/kept; cat ~/.tool/models/m ~/.toolrc; rm ~/.toolrc; df ~ >/dev/null
                '''
                return subprocess.check_output(["bash", "-ec", script], text=True).split()
        for host in 1, 2:
            assert on(host, work) == ["x", "y", "z"]
            assert on(host, lambda: subprocess.getoutput("find ~/own /mnt/own -type f | xargs cat")) == "host\\nhost"
            on(host, lambda: (Path.home() / "own/new").write_text("x"))
    """
    pytest.importorskip("matplotlib"), pytest.importorskip("sklearn")
    finish(site.program(program), 4 * HANGS_S)
    for host, home in (1, HOME), (2, "/home/other"):
        assert "me@example.com" in site.path(host, f"{home}/.gitconfig").read_text()
        assert all(
            site.path(host, path).exists() for path in (f"{home}/.tool/models/m", f"{home}/own/new", "/tmp/kept")
        )


def test_the_override_makes_a_directory_each_hosts_own(site):
    program = """
        def download(host):
            os.makedirs(directory := os.path.expanduser("~/downloads"), exist_ok=True)
            write(f"{directory}/model", str(host))
            return read(f"{directory}/model"), read("/mnt/both/a.txt")
        assert [on(host, download, host) for host in (1, 2)] == [("1", "host\\n"), ("2", "host\\n")]
        assert not os.listdir(os.path.expanduser("~/downloads"))
    """
    before = "mkdir -p ~/downloads; echo laptop >/mnt/both/a.txt"
    finish(site.program(program, before=before, ZMESH_PER_HOST="~/downloads:/mnt/both"))
    assert site.path(2, "/home/other/downloads/model").read_text() == "2"


def test_the_override_may_lie_around_a_shared_directory_or_in_one(site):
    program = """
        for host in 1, 2:
            assert on(host, lambda: Path("~/both/a.txt").expanduser().read_text()) == "host\\n"
            assert on(host, read, "main.py") == read("main.py")
            if not os.environ["LIMIT"]:
                assert on(host, lambda: (write("cache/x", "x"), os.listdir("cache"))[1]) == ["x"]
        assert not os.path.exists("cache")
    """
    finish(site.program(program, before="mkdir -p ~/both", ZMESH_PER_HOST="~:cache", LIMIT=site.limit))


def test_a_directory_that_the_program_creates_is_no_longer_the_hosts_alone(site):
    program = """
        save = lambda name: write(os.path.expanduser(f"~/own/{name}"), "")
        on(1, save, "first"), on(2, save, "first")
        os.mkdir(own := os.path.expanduser("~/own"))
        errors = [error_on(host, save, "second") for host in (1, 2)]
        os.rmdir(own)
        assert all(f"Add {own} to" in error for error in errors)
    """
    finish(site.program(program))


def test_there_is_no_fence_under_as_ray_or_if_all_is_each_hosts_own(site):
    directory = site.project("assert on(1, read, '/mnt/both/a.txt') == 'host\\n'")
    site.check(0, "zmesh as-ray python main.py; ZMESH_PER_HOST=/ python main.py", directory)


def test_actors_nested_tasks_and_new_interpreters_are_fenced(site):
    program = """
        import tempfile
        @zmesh.remote(num_cpus=0, resources={"h1": 1})
        class Actor:
            def exists(self, path):
                return os.path.exists(path)
        actor = Actor.remote()
        assert not zmesh.get(actor.exists.remote("/tmp/absent"))
        other = call.options(resources={"h1": 1}, runtime_env={"env_vars": {"PYTHONOPTIMIZE": "1"}})
        nested = lambda path: begin(1, on, 2, os.path.exists, path)
        for start in actor.exists.remote, nested, lambda path: other.remote(os.path.exists, path):
            with tempfile.NamedTemporaryFile() as file:
                assert "Add /tmp to ZMESH_SHARE" in error_on(0, zmesh.get, start(file.name))
            on(1, write, file.name, "the name is free again"), on(1, os.remove, file.name)
        assert "a home directory cannot be" in error_on(1, glob.glob, os.path.expanduser("~/*"))
        assert "a home directory cannot be" in error_on(2, subprocess.getoutput, "echo x >~/out.txt")
    """
    finish(site.program(program))


NAMINGS = {
    "argument": "call.options(**there).remote(use, PATH[0])",
    "path argument": "call.options(**there).remote(use, Path.home().joinpath(*NAME.split('/')))",
    "captured": "zmesh.remote(**there)(lambda: use(PATH[0])).remote()",
    "module": "zmesh.remote(**there)(lambda: use(__import__('app').FOLDER)).remote()",
}


@pytest.mark.parametrize(("number", "naming"), list(enumerate(NAMINGS)))
def test_a_hidden_directory_that_a_call_names_is_the_programs(site, number, naming):
    name = [".cache/app", ".app", ".local/share/app", ".config/app"][number] + str(number)
    program = f"""
        NAME = {name!r}
        PATH = [os.path.expanduser("~/" + NAME)]  # a variable that holds the path itself would name it in every case
        write("app.py", f"import pathlib; FOLDER = pathlib.Path.home() / {{NAME!r}}")
        if {naming == "module"}:
            import app
        for host in 1, 2:
            there = {{"resources": {{f"h{{host}}": 1}}, "num_cpus": 0}}
            for use in (
                lambda path: os.path.exists(f"{{path}}/in"),
                lambda path: glob.glob(f"{{path}}/*"),
                lambda path: os.system(f"exec 2>&-; mkdir -p {{path}}; touch {{path}}/out"),
            ):
                if os.environ["ZMESH_SHARE"]:
                    zmesh.get({NAMINGS[naming]})
                else:
                    assert f"ZMESH_SHARE={{PATH[0]}}\\n" in error_on(0, zmesh.get, {NAMINGS[naming]})
    """.replace("\\\\n", "\\n")
    for before in "", f"mkdir -p ~/{name}; touch ~/{name}/in":
        finish(site.program(program, before=before, share=""))
    if not site.limit:
        finish(site.program(program, share=f"{HOME}/{name}"))
        assert site.path(0, f"{HOME}/{name}/out").exists()


def test_results_have_the_programs_paths(site):
    program = """
        import io, numpy, pandas, helper
        from zmesh.util.multiprocessing import Pool
        def paths():
            many = {os.path.abspath(f"\\udcff-{n}"): n for n in range(5000)}
            return os.getcwd(), Path("in").resolve().parent, Path(helper.__file__), f"see {os.path.abspath('a')}.", many
        @zmesh.remote(resources={"h1": 1}, num_cpus=0)
        class Actor:
            def each(self):
                yield from paths()
        for host in 1, 2:
            assert on(host, paths) == paths() and on(host, os.getcwd) == os.getcwd()
            assert on(host, lambda: read(on(host, os.path.abspath, "in"))) == "x"
            there = call.options(resources={f"h{host}": 1}, num_cpus=0)
            assert zmesh.get(there.remote(read, there.remote(os.path.abspath, "in"))) == "x"
            assert zmesh.get(on(host, lambda: [zmesh.put(os.getcwd())])) == [os.getcwd()]
        assert tuple(map(zmesh.get, Actor.remote().each.remote())) == paths()
        with Pool(2, options={"resources": {"h1": 0.1}}) as pool:
            assert pool.map(os.path.abspath, "abc") == [os.path.abspath(name) for name in "abc"]
        if LIMIT != "snapshot":
            locate = zmesh.remote(memo="memo", resources={"h1": 1}, num_cpus=0)(lambda: os.path.abspath("in"))
            assert zmesh.get(locate.remote()) == os.path.abspath("in")
            assert not any(b"@share" in path.read_bytes() for path in Path("memo").rglob("*") if path.is_file())
        assert on(1, numpy.array, ["a"] * 3).tolist() == ["a"] * 3
        assert on(1, lambda: io.StringIO("a")).read() == "a"
        for column in (
            lambda items: io.StringIO(*items),
            lambda items: numpy.array(["a"] * 20_000 + items),
            lambda items: numpy.array(items * 3)[::2],
            lambda items: pandas.Series(items, dtype="string[pyarrow]").array,
        ):
            if LIMIT:
                assert LIMIT in error_on(1, lambda: column([os.getcwd()]))
            else:
                assert list(on(1, lambda: column([os.getcwd()])))[-1] == os.getcwd()
    """
    finish(site.program(program.replace("LIMIT", repr(site.limit)), before="printf x >in; touch helper.py", share=""))


def test_a_pool_finds_files_beside_a_module(site):
    program = """
        write("beside.py", (
            "import os, pathlib\\n"
            "FOLDER, PATHS = pathlib.Path(__file__).parent, {'in': os.path.abspath('in'), 'count': 0}\\n"
            "def load(_): return (FOLDER / 'in').read_text() + open(PATHS['in']).read() * PATHS['count']"
        ))
        import beside
        beside.PATHS["count"] = 2
        for host in 1, 2:
            with zmesh.Executor(1, options={"resources": {f"h{host}": 1}}) as executor:
                assert executor.submit(beside.load, 0).result() == "xxx"
    """
    finish(site.program(program, before="printf x >in", share=""))


def test_other_hidden_directories_stay_the_hosts(site):
    program = """
        def fill(*names):
            write(os.path.expanduser("~/.literal"), "")
            for name in names:
                os.makedirs(path := os.path.expanduser(name), exist_ok=True)
                write(f"{path}/model", "")
        home = os.path.expanduser("~")
        on(1, len, [f"{home}/.cache/huggingface/hub", f"{home}/.declared", os.environ["TOOL"]])
        for host in 1, 2:
            on(host, fill, "~/.cache/huggingface/hub", "~/.declared", os.environ["TOOL"].replace(home, "~"), "~/.own")
    """
    finish(site.program(program, ZMESH_PER_HOST="~/.declared", TOOL=f"{HOME}/.tool"))


@pytest.mark.parametrize(
    "ending",
    [
        "pool.apply_async(os.listdir, [path]).wait()",
        "error_on(0, pool.apply, os.listdir, [path]); pool.close(); pool.join()",
        "zmesh.wait([begin(1, os.listdir, path)])",
    ],
)
def test_a_program_that_passes_over_a_refusal_exits_with_status_1(site, ending):
    program = f"""
        from zmesh.util.multiprocessing import Pool
        pool, path = Pool(1, options={{"resources": {{"h1": 0.5}}}}) if "pool" in {ending!r} else None, "/mnt/data"
        {ending}
    """
    errors = failure(site.program(program))
    assert "could not use a file" in errors
    assert "Add /mnt/data to" in errors


def test_a_program_that_waits_for_the_work_of_a_refused_call_is_told(site):
    program = """
        from zmesh.util.multiprocessing import Pool
        pool = Pool(1, options={"resources": {"h1": 1}})
        pool.apply_async(os.listdir, ["/mnt/data"])
        while "Add /mnt/data to" not in read("/tmp/.errors"):
            time.sleep(0.1)
    """
    failure(site.start(0, "python main.py 2>/tmp/.errors", site.project(program)))


def test_the_laptops_interpreter_leads_to_one_in_the_hosts_home():
    def environment(venv, number):
        return f"""
            python -m venv --without-pip {venv}; cd {venv}/lib/*/site-packages; echo X = {number} >marker.py
            echo 'import site; site.addsitedir("{sysconfig.get_path("purelib")}")' >outer.pth
            sed '1c#!{venv}/bin/python' {sys.prefix}/bin/zmesh >{venv}/bin/zmesh; chmod +x {venv}/bin/zmesh
        """

    with Machines(FULL, start=False) as lab:
        lab.check(1, environment(f"{HOME}/envs/host", 1))
        lab.up(1, PATH=f"{HOME}/envs/host/bin:/usr/bin:/bin")
        directory = lab.project("""
            write("script", f"#!{sys.executable}\\nimport marker; print(marker.X)"), os.chmod("script", 0o755)
            assert on(1, subprocess.getoutput, f"./script; {sys.executable} script") == "1\\n1"
            assert on(1, lambda: __import__("marker").X) == 1
        """)
        for venv in f"{HOME}/envs/laptop", f"{directory}/.venv", f"{HOME}/.local/share/venv":
            lab.check(0, environment(venv, 0))
            lab.check(0, f"{venv}/bin/python main.py", directory)


def test_directories_at_the_top_that_the_host_lacks_are_fenced():
    add_to_root = """
        mkdir /tmp/staging
        python -c 'from zmesh._system.mounts import *; rebuild("/", ["/Users", "/Volumes", "/data"], "/tmp/staging")'
    """
    fill = f"""
        for top in /Users /Volumes /data; do mount -t tmpfs -o mode=755 none $top; done
        cp -a {HOME} /Users/me; mkdir -p /Users/me/p /Users/me/scans /Volumes/disk/set /data/set; chown -R me /Users/me
    """
    program = """
        places = {"~/scans": "/Users/me/scans", "/Volumes/disk/set": "/Volumes/disk", "/data/set": "/data"}
        for path, expected in places.items():
            for spelling in path, os.path.expanduser(path):
                assert f"ZMESH_SHARE={expected}" in error_on(1, lambda: glob.glob(os.path.expanduser(f"{spelling}/*")))
        assert on(1, lambda: Path("~/p/main.py").expanduser().read_text()) == read(__file__)
        on(1, lambda name: os.makedirs(f"/Users/me/{name}/models"), ".tool")
    """
    with Machines(FULL) as lab:
        directory = lab.project(program)
        lab.as_root(0, f"PATH={sys.prefix}/bin:$PATH\n{add_to_root}"), lab.as_root(0, fill)
        lab.check(0, f"cp {directory}/main.py .; python main.py", "/Users/me/p", HOME="/Users/me")
        assert lab.path(1, f"{HOME}/.tool/models").is_dir()


@pytest.mark.parametrize("is_live", [True, False])
def test_root_with_the_capabilities_of_a_container(is_live):
    """The recipes add SYS_ADMIN and /dev/fuse to Docker's defaults."""
    capabilities = "chown dac_override fowner fsetid kill setgid setuid setpcap net_bind_service sys_chroot mknod"
    allowed = ",+".join(["-all", *capabilities.split(), *["sys_admin"] * is_live])
    program = f"""
        assert on(1, os.getuid) == 0 and on(1, read, "main.py") == read(__file__)
        assert "Add {HOME}/scans" in error_on(1, glob.glob, "{HOME}/scans/*")
        if {is_live}:
            assert on(1, subprocess.getoutput, f"echo x >{{os.getcwd()}}/out") == "" and read("out") == "x\\n"
        else:
            assert "read-only snapshot" in error_on(1, subprocess.getoutput, "echo x >out")
    """
    with Machines(FULL, start=False) as lab:
        lab.as_root(1, f"chown -R 0 {HOME}" + "; mount -t tmpfs none /dev; mknod /dev/null c 1 3" * (not is_live))
        up = f"""zmesh up --host {lab.address(1)} --num-cpus 1 --resources '{{"h1": 1}}'"""
        lab.check(1, f"setpriv --bounding-set={allowed} {up}", user=0)
        finish(lab.program(program, before="mkdir ~/scans", share=""))
