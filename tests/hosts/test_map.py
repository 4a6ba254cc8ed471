"""`zmesh map` and `zmesh exec` on hosts that share no disk, compared with the same command lines on one host."""

import contextlib
import itertools
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.hosts.cluster import ZMESH, Cluster
from tests.hosts.namespaces import why_not
from tests.releases.history import extract_release
from tests.releases.host import SHARE_A_MESH
from tests.until import until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_not()), reason=why_not() or "namespaces are permitted")]

MEMBER, CLIENT = 0, 3  # the hosts from which commands run
SETUP = """
mkdir results ../up; echo 'print(open("settings.ini").read())' > tool.py; echo rate > settings.ini; echo up > ../up/x
for n in 1 2 3 4 5 6; do seq $n > "in $n.txt"; seq $n | gzip -n > $n.gz; done
"""
PAUSE = "sleep 0.2"  # so that one host does not run all jobs
LINES = {
    "inputs": f"ls *.gz | zmesh map -k '{PAUSE}; zcat {{}} | wc -l'",
    "outputs": f"seq 6 | zmesh map '{PAUSE}; echo {{}} > out{{}}.txt'",
    "unnamed outputs": f"seq 6 | zmesh map '{PAUSE}; mkdir -p d{{}}/e; touch d{{}}/f; ln -s f d{{}}/link'",
    "appends": f"seq 6 | zmesh map '{PAUSE}; echo line >> all; : {{}}'",
    "edits": f"zmesh map -k '{PAUSE}; cat ../up/x; sed -i s/1/x/ {{}}; chmod 700 {{}}' ::: in*",
    "moves": f"zmesh map '{PAUSE}; chmod 600 settings.ini; gunzip {{}}' ::: *.gz",
    "variables": f"export OUT=results; f() {{ {PAUSE}; echo $1 > ./$OUT/$1; }}; export -f f; seq 6 | zmesh map f",
    "resources": f"seq 6 | zmesh map -k '{PAUSE}; echo ${{CUDA_VISIBLE_DEVICES-all}} $(nproc)'",
    "blocks": f"seq 6 | zmesh map --pipe -N1 --lb '{PAUSE}; cat > part{{#}}'",
}
_serial = itertools.count()


@contextlib.contextmanager
def started(release=None):
    """Hosts 0 to 2 are members, and hosts 1 and 2 run the given release. Host 3 has no node."""
    with Cluster(4) as cluster:
        hosts, env = cluster.hosts, {"TOOLS": "/usr"}
        if release:
            env["PYTHONPATH"] = str(extract_release(release, Path(hosts.config_home, "release")))
        cluster.up(0)
        for host in (1, 2):
            main = "from zmesh_cli.main import main; main(prog_name='zmesh')"
            options = ["--host", hosts.address(host), "--join", hosts.address(0), "--num-cpus", "1"]
            done = hosts.run(host, [sys.executable, "-c", main, "up", *options], env=env, cwd="/")
            assert done.returncode == 0, done.stderr
        cluster.await_members(0, 3)
        yield cluster


@pytest.fixture(scope="module")
def lab():
    with started() as cluster:
        yield cluster


class Project:
    """A directory with some files, which exists on one host only."""

    def __init__(self, lab, host, node=None):
        self.lab, self.host, self.top = lab, host, f"/tmp/project-{next(_serial)}"
        self.path = f"{self.top}/work"
        self.env = {"PATH": f"{os.path.dirname(ZMESH)}:{os.environ['PATH']}", "PARALLEL_SHELL": "/bin/bash"}
        if node or host == CLIENT:
            self.env["ZMESH_NODE"] = node or f"{lab.hosts.address(1)}:27700"
        self.on(host, f"mkdir -p {self.path}; cd {self.path}; {SETUP}")

    def on(self, host, line):
        done = self.lab.hosts.run(host, ["bash", "-c", line], cwd="/")
        assert done.returncode == 0, done.stderr
        return done.stdout

    def run(self, line):
        return self.lab.hosts.run(self.host, ["bash", "-c", line], env=self.env, cwd=self.path)

    def files(self):
        top = Path(self.lab.hosts.directory_of(self.host) + self.top)
        return {
            str(path.relative_to(top)): (path.lstat().st_mode, path.is_file() and path.read_bytes())
            for path in top.rglob("*")
        }


def results(project, line):
    done = project.run(line)
    assert all(line.startswith("zmesh: ") for line in done.stderr.splitlines()), done.stderr
    return done.stdout, done.returncode, project.files()


@pytest.mark.parametrize("name", LINES)
def test_output_and_files_equal_those_on_one_host(lab, name):
    expected = results(Project(lab, MEMBER, "local"), LINES[name])
    for host in (MEMBER, CLIENT):
        assert results(Project(lab, host), LINES[name]) == expected, host


@pytest.mark.parametrize("release", SHARE_A_MESH)
def test_nodes_of_earlier_releases_give_the_same_results(release):
    with started(release) as lab:
        line = " && ".join(LINES[name] for name in ("inputs", "unnamed outputs", "variables", "resources", "moves"))
        expected = results(Project(lab, MEMBER, "local"), line)
        assert results(Project(lab, MEMBER), line) == expected
        assert (
            results(Project(lab, CLIENT), line.replace("zmesh map", f"zmesh map --on {lab.hosts.address(2)}"))
            == expected
        )
        assert Project(lab, MEMBER).run("zmesh exec --all 'echo ${OMP_NUM_THREADS-all}'").stdout.count("all") == 3


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("zmesh map -k '{pause}; zcat {{}} | wc -l' ::: *.gz", "the directory {top}/work is not shared"),
        ("cd /; zmesh map -k '{pause}; zcat {{}} | wc -l' ::: {top}/work/*.gz", ".gz is missing"),
        ("cd /; seq 6 | zmesh map '{pause}; echo {{}} > {top}/{{}}'; cat {top}/?", "the directory {top} is not shared"),
        ("zmesh map -k --pipepart -a 'in 6.txt' --block 2 '{pause}; cat'", "in 6.txt is missing"),
    ],
)
def test_hosts_that_are_left_out_are_named_once(lab, line, reason):
    project = Project(lab, MEMBER)
    done = project.run(line.format(pause=PAUSE, top=project.top))
    assert (done.stdout.split(), done.returncode) == (list("123456"), 0), done.stderr
    (message,) = done.stderr.splitlines()
    assert "leaving out host-1, host-2, where " in message
    assert reason.format(top=project.top) in message


def meeting(lab, count):
    """Return a command that waits until it runs on `count` hosts."""
    met = f"{lab.hosts.config_home}/met-{next(_serial)}"
    return f"mkdir -p {met}; touch {met}/$(hostname); until set -- {met}/*; [ $# = {count} ]; do sleep 0.05; done"


@pytest.mark.parametrize("host", [MEMBER, CLIENT])
def test_commands_that_name_no_files_use_all_hosts(lab, host):
    project = Project(lab, host)
    done = project.run(f"seq 6 | zmesh map '{meeting(lab, 3)}; hostname; : {{}}'")
    assert set(done.stdout.split()) == {"host-0", "host-1", "host-2"}
    (message,) = done.stderr.splitlines()
    assert f"does not share the directory {project.path}" in message
    assert project.on(1, f"ls -d {project.top} /tmp/zmesh-map-* 2> /dev/null; true") == ""


def test_hosts_that_share_the_directory_are_used(lab):
    shared = f"{lab.hosts.config_home}/shared-{next(_serial)}"
    line = f"mkdir {shared}; cd {shared}; seq 6 | zmesh map '{meeting(lab, 3)}; hostname > {{}}'; sort -u *"
    done = Project(lab, MEMBER).run(line)
    assert (done.stdout.split(), done.stderr) == (["host-0", "host-1", "host-2"], "")


def test_a_job_that_misses_a_file_which_it_does_not_name_runs_again(lab):
    project = Project(lab, MEMBER)
    tool = f"{lab.hosts.config_home}/tool-{next(_serial)}"
    project.on(MEMBER, f"echo '{PAUSE}; cat settings.ini | wc -l' > {tool}")
    done = project.run(f"seq 6 | zmesh map sh {tool}")
    assert (done.stdout, done.returncode) == ("1\n" * 6, 0)
    assert "leaving out host-" in done.stderr
    assert "No such file" not in done.stderr


@pytest.mark.parametrize("flags", ["", "--return absent"])
def test_a_directory_that_cannot_be_created_fails_no_job(lab, flags):
    project = Project(lab, MEMBER)
    for host in (1, 2):
        project.on(host, f"touch {project.top}")
    done = project.run(f"seq 6 | zmesh map -k {flags} '{PAUSE}; echo'")
    assert (done.stdout.split(), done.returncode) == (list("123456"), 0), done.stderr
    assert ("cannot be created" in done.stderr) == bool(flags)


def test_a_named_host_uses_its_own_files_and_the_user_is_told(lab):
    project = Project(lab, MEMBER)
    project.on(1, f"mkdir -p {project.path}; echo own > {project.path}/settings.ini")
    done = project.run(f"zmesh map --on {lab.hosts.address(1)} cat ::: settings.ini")
    assert done.stdout == "own\n"
    assert "jobs there read that host's own files" in done.stderr


def test_a_client_is_told_about_files_that_are_not_copied(lab):
    project = Project(lab, CLIENT)
    done = project.run(f"truncate -s 65M large; zmesh map wc -c ::: large {project.top}/up/x")
    assert f"without {project.path}/large: send it with --transferfile" in done.stderr
    assert f"although {project.top}/up/x is missing there" in done.stderr


def test_a_file_that_a_job_did_not_see_is_not_overwritten(lab):
    project = Project(lab, CLIENT)
    done = project.run("zmesh map 'echo {} | tee $(printf set%s.ini tings)' ::: rate new; cat settings.ini*")
    assert sorted(done.stdout.split()) == ["new", "new", "rate", "rate"]
    assert f"saved as {project.path}/settings.ini.job-2" in done.stderr


def test_variables_of_a_host_are_kept(lab):
    line = f"export TOOLS=/absent; zmesh map --on {lab.hosts.address(2)} %s 'echo $HOME $TOOLS' ::: x"
    project = Project(lab, MEMBER)
    assert project.run(line % "").stdout == f"{lab.hosts.home(2)} /usr x\n"
    assert project.run(line % "--env TOOLS").stdout == f"{lab.hosts.home(2)} /absent x\n"


def test_exec_restricts_no_threads_and_causes_no_warnings(lab):
    project = Project(lab, MEMBER)
    done = project.run("zmesh exec --all -- 'echo ${OMP_NUM_THREADS-all} ${CUDA_VISIBLE_DEVICES-all}' | cut -f2")
    assert (done.stdout, done.stderr) == ("all all\n" * 3, "")
    place = f"label_selector={{'ray.io/node-id': '{lab.node_id(1)}'}}"
    read = f"zmesh.remote(lambda: open('settings.ini').read()).options({place})"
    code = f"import zmesh; print(zmesh.get({read}.remote()))"
    done = project.run(f'python -c "{code}"')
    assert (done.stdout, done.stderr) == ("rate\n\n", "")


def test_a_host_that_joins_during_a_run_is_checked_too():
    with Cluster(2) as cluster:
        cluster.up(0)
        project = Project(cluster, MEMBER)
        line = "zmesh map -k 'touch began; until [ -e go ]; do sleep 0.05; done; zcat {} | wc -l' ::: *.gz 2> err"
        run = cluster.hosts.popen(
            0, ["bash", "-c", line], env=project.env, cwd=project.path, stdout=subprocess.PIPE, text=True
        )
        until(lambda: "work/began" in project.files())
        cluster.up(1, 0)
        until(lambda: b"leaving out host-1" in project.files()["work/err"][1])
        project.run("touch go")
        assert run.communicate(timeout=60)[0].split() == list("123456")


def test_jobs_move_on_if_a_remaining_host_dies():
    with Cluster(3) as cluster:
        cluster.start()
        project = Project(cluster, MEMBER)
        project.on(1, f"mkdir -p {project.top}/up; echo up > {project.top}/up/x")
        dies = f"[ $(hostname) = host-1 -a {{}} -gt 4 ] && kill -9 {cluster.pid(1)} && sleep 60"
        done = project.run(f"seq 16 | zmesh map -k '{PAUSE}; {dies}; cat {project.top}/up/x; : {{}}'")
        assert (done.stdout, done.returncode) == ("up\n" * 16, 0), done.stderr
        assert "leaving out host-2" in done.stderr
        assert "rerunning job" in done.stderr
