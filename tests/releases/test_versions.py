"""Real nodes and programs of other versions are refused at once, with both versions and the remedy."""

import shutil

import pytest

import zmesh
from tests.releases.history import LAST_RELEASE, LAST_VERSION, ROOT, extract_release
from tests.releases.host import CURRENT, temporary_host

PROGRAM = "import sys, zmesh; zmesh.init(*sys.argv[1:]); print(zmesh.get(zmesh.remote(abs).remote(-1)))"
LATER = f"{zmesh.__version__}.post1"
UPGRADE_HOSTS = "zmesh up --hosts HOSTS --install"

pytestmark = pytest.mark.slow


@pytest.fixture
def host():
    with temporary_host() as host:
        yield host


def copy_of_checkout(folder, version=zmesh.__version__):
    shutil.copytree(ROOT / "zmesh", folder / "zmesh")
    shutil.copytree(ROOT / "cli", folder / "zmesh_cli")
    (folder / "zmesh/_version.py").write_text(f"__version__ = {version!r}\n")
    return folder


@pytest.fixture(scope="module", params=[LAST_VERSION, LATER])
def other(request, tmp_path_factory):
    """The directory and the version of the last release, or of one that differs only in its number."""
    folder = tmp_path_factory.mktemp("release")
    release = copy_of_checkout(folder, LATER) if request.param == LATER else extract_release(LAST_RELEASE, folder)
    return release, request.param


def refusal(done, version):
    assert done.returncode != 0
    assert f"zmesh {version} " in done.stderr.replace(",", " "), done.stderr
    assert f"zmesh {zmesh.__version__} " in done.stderr.replace(",", " "), done.stderr
    assert "firewall" not in done.stderr
    return done.stderr


def test_only_down_works_on_a_node_of_another_version(host, other):
    release, version = other
    address = host.up(release, "default")
    attempts = [host.zmesh(CURRENT, *command.split()) for command in ("status", "up", "objects", "job list")]
    attempts += [host.zmesh(CURRENT, "up", "--name", "new", "--join", address)]
    attempts += [host.zmesh(CURRENT, "status", "--node", address)]
    attempts += [host.python(CURRENT, "-c", PROGRAM, *node) for node in ([], [address])]
    for done in attempts:
        assert ("pip install ." if version == LATER else UPGRADE_HOSTS) in refusal(done, version)
    assert len(host.status("default", release)["members"]) == 1
    host.up(CURRENT, "new")
    assert "with the same cache" in host.zmesh(CURRENT, "leftovers", "--node", "new", "--remove").stderr

    down = host.zmesh(CURRENT, "down")
    assert (down.returncode, down.stdout, down.stderr) == (0, "node default is down\n", "")
    host.up(CURRENT, "default")
    assert host.python(CURRENT, "-c", PROGRAM, "auto").stdout == "1\n"


def test_nodes_and_programs_of_another_version_are_refused(host, other):
    release, version = other
    address = host.up(CURRENT, "default")
    attempts = [host.zmesh(release, "status"), host.zmesh(release, "up", "--name", "other", "--join", address)]
    attempts += [host.python(release, "-c", PROGRAM, address)]
    for done in attempts:
        assert (UPGRADE_HOSTS if version == LATER else "pip install .") in refusal(done, version)
    assert "zmesh down" in refusal(host.python(release, "-c", PROGRAM), version)
    assert len(host.status("default")["members"]) == 1


def test_a_worker_that_starts_after_its_installation_was_upgraded_is_refused(host, tmp_path):
    address = host.up(copy_of_checkout(tmp_path), "default")
    (tmp_path / "zmesh/_version.py").write_text(f"__version__ = {LATER!r}\n")
    new_interpreter = "zmesh.remote(abs).options(runtime_env={'env_vars': {'PYTHONHASHSEED': '1'}})"
    done = host.python(CURRENT, "-c", PROGRAM.replace("zmesh.remote(abs)", new_interpreter), address)
    assert "zmesh down" in refusal(done, LATER)


def test_jobs_can_be_submitted_from_a_machine_with_another_python(host, tmp_path):
    copy_of_checkout(tmp_path)
    with (tmp_path / "zmesh/_runtime/host/machine.py").open("a") as file:
        file.write("import platform\nplatform.python_version = lambda: '3.99.0'\npython_minor = lambda: '3.99'\n")
    address = host.up(tmp_path, "other")
    done = host.zmesh(CURRENT, "run", "--node", address, "--", "echo", "hello")
    assert (done.stdout, done.returncode) == ("hello\n", 0), done.stderr
    assert "echo hello" in host.zmesh(CURRENT, "job", "list", "--node", address).stdout
    listing = "import sys, zmesh; print(len(zmesh.job_submission.JobSubmissionClient(sys.argv[1]).list_jobs()))"
    assert host.python(CURRENT, "-c", listing, address).stdout == "1\n"
    assert "runs Python 3.99" in host.python(CURRENT, "-c", PROGRAM, address).stderr


def test_each_release_has_its_own_build_directory():
    """Otherwise `pip install .` in an updated clone would also install the modules that have been moved since."""
    assert f"build_base = build/{zmesh.__version__}\n" in (ROOT / "setup.cfg").read_text()
