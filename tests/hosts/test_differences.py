"""What a task gets of its program's shell on another host, and what it is told of what is missing there."""

import pytest

from tests.hosts.cluster import Cluster
from tests.hosts.namespaces import why_not
from tests.hosts.test_files import Project, start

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


def test_a_traceback_that_python_prints_does_not_fail_the_task(cluster):
    err = Project(cluster).run(in_task("type('Broken', (), {'__del__': lambda self: 1 / 0})()"))
    assert "ZeroDivisionError" in err


def test_the_time_zone_and_the_hash_seed_of_the_shell_apply(cluster):
    code = "expected = hash('word')\n" + in_task("assert (time.localtime(0).tm_hour, hash('word')) == (9, expected)")
    assert Project(cluster).run(code, env={"TZ": "JST-9", "PYTHONHASHSEED": "1"}) == ""


def test_the_note_on_a_missing_file_is_printed_once(cluster):
    assert Project(cluster).run(in_task("open('/etc/absent')"), 1).count("The task ran on the host host-1") == 1
