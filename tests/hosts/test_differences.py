"""A program is told when a task uses a file that differs on its host, and only then."""

import pathlib
import signal

import pytest

from tests.hosts.cluster import Cluster
from tests.hosts.namespaces import why_not
from tests.hosts.test_files import Project, start
from tests.runtime.files.test_returning import write

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_not()), reason=why_not() or "namespaces are permitted")]


@pytest.fixture(scope="module")
def cluster():
    with Cluster(2) as cluster:
        yield start(cluster)


def in_task(body):
    lines = "".join(f"    {line}\n" for line in body.splitlines())
    return f"import glob, shutil, tempfile\ndef task():\n{lines}zmesh.get(on(1, task).remote())\n"


def test_each_variable_of_the_shell_reaches_tasks_except_those_of_the_machine_and_credentials(cluster):
    sent = {"SCALE": "10", "MAX_TOKENS": "5", "NAMED_TOKEN": "a", "PASSED_KEY": "b", "ZMESH_SEND_ENV": "NAMED_TOKEN"}
    kept = {"SSH_TTY": "c", "HF_TOKEN": "d", "DATABASE_URL": "postgres://ann:e@db/x", "DELETED": "f"}
    setup = "zmesh.init(runtime_env={'env_vars': {'PASSED_KEY': 'b'}})\ndel os.environ['DELETED']\n"
    body = f"assert os.environ.items() >= {sent}.items() and not os.environ.keys() & {set(kept)}"
    assert Project(cluster).run(setup + in_task(body), env=sent | kept) == ""
    assert "only with ZMESH_SEND_ENV=HF_TOKEN" in Project(cluster).run(in_task("os.environ['HF_TOKEN']"), 1, env=kept)


@pytest.mark.parametrize(
    ("body", "name"),
    [
        ("save('../../above')", "/zmesh/above"),
        ("import numpy; numpy.save(os.path.expanduser('~/array'), [1])", "/home/array.npy"),
        ("os.system('echo > ~/shell')", "/home/shell"),
        ("os.close((pair := tempfile.mkstemp(dir='.'))[0]); shutil.move(pair[1], HOME + '/moved')", "/home/moved"),
        (
            "import ctypes; os.mkdir(HOME + '/made'); ctypes.CDLL(None).creat(HOME.encode() + b'/made/a', 0o600)",
            "/home/made/a",
        ),
    ],
)
@pytest.mark.expects_warnings("files.written_outside")
def test_a_file_that_stays_outside_the_programs_directory_is_named(cluster, body, name):
    (line,) = Project(cluster).run(in_task(f"HOME = os.environ['HOME']\n{body}")).splitlines()
    assert f"{name} was written on the host host-1, outside its copy" in line


@pytest.mark.expects_warnings("files.written_outside")
def test_a_write_in_a_directory_that_an_earlier_task_has_created_is_named(cluster):
    code = """
class Writer:
    def __init__(self):
        os.mkdir(os.path.expanduser("~/early"))
    def write(self, name):
        return name and save(os.path.expanduser(name))
writer = on(1, Writer).remote()
zmesh.get([writer.write.remote(name) for name in ("", "~/early/late")])
"""
    assert "/home/early/late was written on the host host-1" in Project(cluster).run(code)


def test_temporary_cached_and_shared_files_cause_no_warning(cluster):
    library = pathlib.Path(cluster.hosts.config_home, "site-packages")
    write(
        library / "cacher.py", "import os\ndef load(name): open(os.path.expanduser('~/cache-of-') + name, 'w').close()"
    )
    body = f"""
save(tempfile.mkdtemp() + '/a'), glob.glob(tempfile.mkdtemp() + '/*')
tempfile.NamedTemporaryFile(suffix='.csv', prefix='table', delete=False).close()
save(scratch := os.path.expanduser('~/scratch')), os.unlink(scratch), save(os.devnull)
os.mkdir('/tmp/checkpoint'), save('/tmp/checkpoint/weights'), os.system('echo > /var/tmp/shell')
save(os.path.expanduser('~/.hidden'))
save({cluster.hosts.config_home!r} + '/shared'), os.listdir({cluster.hosts.config_home!r})
sys.path.append({str(library)!r}); import cacher; cacher.load('model')
import ctypes; os.close(ctypes.CDLL(None).creat(os.path.expanduser(b'~/of-another-program.csv'), 0o600))
os.path.exists('nowhere'), os.path.exists('/no/where'), os.path.exists('.git')
subprocess.run(['/bin/cat', '/etc/passwd'], capture_output=True)
glob.glob('*.txt'), os.listdir(), list(pathlib.Path().rglob('*.txt')), list(os.walk('.')), glob.glob('/data/*')
"""
    assert Project(cluster, {"a.txt": "", "b/c.txt": "", ".git/HEAD": ""}).run(in_task(body)) == ""


@pytest.mark.parametrize(
    ("body", "name"),
    [
        ("glob.glob('.cache/*')", ".cache/a"),
        ("glob.glob('*.csv')", "ignored.csv"),
        ("list(pathlib.Path('.cache').glob('*'))", ".cache/a"),
        ("list(pathlib.Path().rglob('a'))", ".cache/a"),
        ("os.system('cat ignored.csv 2>/dev/null')", "ignored.csv"),
        ("os.listdir()", "ignored.csv"),
        ("save('a.csv'), save('b.csv'), os.listdir(), open('a.csv').close(), open('b.csv').close()", "ignored.csv"),
        ("save('labels.json'), os.listdir(), open('labels.json').close()", "ignored.csv"),
        ("glob.glob(os.path.expanduser('~/inputs/*'))", "inputs/a"),
        ("glob.glob('../inputs/*')", "/tmp/inputs/a"),
        ("os.path.exists('.cache/a')", ".cache/a"),
        (
            "from os.path import isfile; isfile('inputs/a'); os.chdir(os.environ['HOME']); isfile('inputs/a')",
            "inputs/a",
        ),
        ("pathlib.Path('ignored.csv').is_file()", "ignored.csv"),
        ("import configparser; configparser.ConfigParser().read(os.path.expanduser('~/inputs/a'))", "inputs/a"),
    ],
)
@pytest.mark.expects_warnings("files.not_sent")
def test_a_listing_that_lacks_files_of_the_program_is_reported(cluster, body, name):
    for top in cluster.hosts.home(0), f"{cluster.hosts.directory_of(0)}/tmp":
        write(pathlib.Path(top, "inputs/a"), "")
    project = Project(cluster, {".gitignore": "*.csv", "ignored.csv": "", ".cache/a": ""})
    (line,) = project.run(in_task(body)).splitlines()
    assert name in line.partition("did not find")[2]


@pytest.mark.parametrize("built", ["a.o", pytest.param("a.csv", marks=pytest.mark.expects_warnings("files.not_sent"))])
def test_a_listing_lacks_only_files_of_the_kind_that_the_task_reads(cluster, built):
    files = {".gitignore": "*.log\nbuild/", "notes.log": "", f"build/{built}": "", "a.csv": "", "b.csv": ""}
    err = Project(cluster, files).run(in_task("[open(name).close() for name in os.listdir() if name[-4:] == '.csv']"))
    assert err == "" if built == "a.o" else "/build. " in err.partition("did not find")[2]
    assert "notes.log" not in err


@pytest.mark.expects_warnings("files.not_sent")
def test_a_task_that_waits_for_an_unsent_file_to_be_listed_is_explained(cluster):
    project = Project(cluster, {".gitignore": "*.csv", "ignored.csv": ""})
    with project.start(in_task("while 'ignored.csv' not in os.listdir(): time.sleep(0.1)")) as process:
        line = next(line for line in process.stderr if "not_sent" in line)
        process.send_signal(signal.SIGINT)
        process.communicate(timeout=120)
    assert "ignored.csv" in line


@pytest.mark.expects_warnings("files.not_sent")
def test_an_error_that_follows_a_search_for_an_unsent_folder_names_it(cluster):
    project = Project(cluster, {".gitignore": "model/", "model/weights": ""})
    assert "had looked for model" in project.run(in_task("os.path.isdir('model') or {}['hub']"), 1)


def test_a_traceback_that_python_prints_is_no_search_for_the_script(cluster):
    err = Project(cluster).run(in_task("type('Broken', (), {'__del__': lambda self: 1 / 0})()"))
    assert "ZeroDivisionError" in err
    assert "did not find" not in err


@pytest.mark.expects_warnings("files.conflict")
def test_files_that_a_task_has_deleted_or_is_about_to_write_are_not_reported_as_missing(cluster):
    body = """
os.path.exists('.out') or save('.out')
os.unlink('a.txt'), shutil.rmtree('b'), os.listdir(), glob.glob('**', recursive=True), os.path.exists('b/c.txt')
"""
    assert "did not find" not in Project(cluster, {"a.txt": "", "b/c.txt": "", ".out": ""}).run(in_task(body))


def test_an_import_is_not_taken_for_a_listing(cluster):
    site = pathlib.Path(cluster.hosts.config_home, "listing", "site-packages")
    project = Project(cluster, {".hidden": ""})
    write(site / "lister.py", "import os\nos.listdir()\ndef version(text): os.listdir()")
    assert project.run(in_task(f"sys.path.append({str(site)!r})\nimport lister\nlister.version('a/*')")) == ""


def test_the_time_zone_and_the_hash_seed_of_the_shell_apply(cluster):
    code = "expected = hash('word')\n" + in_task("assert (time.localtime(0).tm_hour, hash('word')) == (9, expected)")
    assert Project(cluster).run(code, env={"TZ": "JST-9", "PYTHONHASHSEED": "1"}) == ""


def test_the_observed_functions_behave_as_before(cluster):
    body = """
import copy, inspect, io, pickle
class Holder:
    opener, lister = open, os.listdir
for function in open, os.stat, os.listdir, os.replace, glob.iglob, pathlib.Path.glob:
    assert pickle.loads(pickle.dumps(function)) is copy.deepcopy(function) is function
assert io.open is open and os.scandir in os.supports_fd and "encoding" in inspect.signature(open).parameters
assert Holder().lister(path="b") == ["c"] and Holder().opener(file="b/c").read() == "text"
assert shutil.copy2('b/c', '/tmp/.copied') and os.stat in os.supports_follow_symlinks
for _ in range(2):
    assert not (os.path.exists("later") or os.path.exists("later"))
    try:
        os.path.getmtime("later")
    except FileNotFoundError as error:
        assert error.filename == "later"
    assert not os.system("touch later") and os.path.isfile("later") and not os.path.isdir("later")
    os.unlink("later")
assert subprocess.Popen(args=(word for word in ["true"])).wait() == 0
return open, os.listdir, os.environ["HOME"]
"""
    code = in_task(body) + "assert zmesh.get(on(1, task).remote())[:2] == (open, os.listdir)"
    assert Project(cluster, {"b/c": "text"}).run(code) == ""


def test_a_task_can_write_into_any_ignored_directory_but_does_not_find_it_beforehand(cluster):
    project = Project(cluster, {".gitignore": "models/", "models/old": "old"})
    project.run(in_task("assert not os.path.exists('models')\nsave('models/new')"))
    assert project.files()["models/new"] == "task"


@pytest.mark.expects_warnings("files.not_sent")
@pytest.mark.parametrize(
    ("library", "call", "count"),
    [
        ("pandas", "DataFrame().to_csv('models/new')", 1),
        ("torch", "save(1, 'models/new')", 1),
        ("pyarrow", "OSFile('models/new', 'w').close()", 1100),
    ],
)
def test_the_error_in_an_omitted_directory_names_the_lines_that_create_it(cluster, library, call, count):
    pytest.importorskip(library)
    project = Project(cluster, {".gitignore": "models/"} | {f"models/{number}": "" for number in range(count)})
    code = in_task(f"import {library}\n{library}.{call}\nassert not os.access('models/0', os.F_OK)")
    assert "the lines `!models/` and `models/*`" in project.run(code, 1)
    write(project.here / ".gitignore", "models/\n!models/\nmodels/*")
    assert [project.run(code), project.run(code), (project.here / "models/new").exists()] == ["", "", True]


def test_an_error_that_merely_has_the_name_of_an_omitted_directory_gets_no_advice(cluster):
    project = Project(cluster, {".gitignore": "data/", "data/a": ""})
    assert "ignore file" not in project.run(in_task("raise RuntimeError('no data in this batch')"), 1)


def test_the_note_on_a_missing_file_is_printed_once(cluster):
    assert Project(cluster).run(in_task("open('absent')"), 1).count("The task ran on the host host-1") == 1


@pytest.mark.expects_warnings("files.written_by_detached")
def test_a_serve_replica_gets_variables_and_its_files_are_announced(cluster):
    code = """
import logging
from zmesh import serve

@serve.deployment(ray_actor_options={"resources": {"h1": 0.01}})
class Writer:
    def __call__(self):
        save("answer", os.environ["MODEL"])

warnings, handler = [], logging.StreamHandler()
handler.addFilter(lambda record: warnings.append(record) or True)
logging.getLogger("zmesh.files").addHandler(handler)
serve.run(Writer.bind(), route_prefix=None).remote().result()
while not warnings:
    time.sleep(0.05)
serve.shutdown()
"""
    err = Project(cluster).run(code, env={"MODEL": "large"})
    assert "-project/answer on the host host-1. Such files do not come back" in err
