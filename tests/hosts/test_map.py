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
from tests.until import until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_not()), reason=why_not() or "namespaces are permitted")]

MEMBER, CLIENT = 0, 3  # the hosts from which commands run
SETUP = """
mkdir results; echo 'print(open("settings.ini").read())' > tool.py; echo rate > settings.ini
for n in 1 2 3 4 5 6; do seq $n > "in $n.txt"; seq $n | gzip -n > $n.gz; done
"""
PAUSE = "sleep 0.2"  # so that one host does not run all jobs
LINES = {
    "inputs": f"ls *.gz | zmesh map -k '{PAUSE}; zcat {{}} | wc -l'",
    "blocks of a file": f"seq 99 > n; zmesh map -k --pipepart -a n --block 50 '{PAUSE}; wc -l'",
    "outputs": f"seq 6 | zmesh map '{PAUSE}; echo {{}} > out{{}}.txt'",
    "unnamed outputs": f"seq 6 | zmesh map '{PAUSE}; mkdir -p d{{}}/e; touch d{{}}/f; ln -s f d{{}}/link'",
    "appends": f"seq 6 | zmesh map '{PAUSE}; echo line >> all; : {{}}'",
    "edits": f"zmesh map -k '{PAUSE}; cat settings.ini; sed -i s/1/x/ {{}}; chmod 700 {{}}' ::: in*",
    "moves": f"zmesh map '{PAUSE}; chmod 600 settings.ini; gunzip {{}}' ::: *.gz",
    "variables": f"export OUT=results; f() {{ {PAUSE}; echo $1 > ./$OUT/$1; }}; export -f f; seq 6 | zmesh map f",
    "resources": f"seq 6 | zmesh map -k '{PAUSE}; echo ${{CUDA_VISIBLE_DEVICES-all}} $(nproc)'",
}
FROM_A_CLIENT = ("inputs", "blocks of a file", "edits", "moves", "resources")
_serial = itertools.count()


def join(cluster, host):
    """Start a node that has a variable of its own."""
    hosts, env = cluster.hosts, {"TOOLS": "/usr"}
    main = "from zmesh_cli.main import main; main(prog_name='zmesh')"
    options = ["--host", hosts.address(host), "--join", hosts.address(0), "--num-cpus", "1"]
    done = hosts.run(host, [sys.executable, "-c", main, "up", *options], env=env, cwd="/")
    assert done.returncode == 0, done.stderr


@contextlib.contextmanager
def started():
    """Hosts 0 to 2 are members. Host 3 has no node."""
    with Cluster(4) as cluster:
        cluster.up(0)
        for host in (1, 2):
            join(cluster, host)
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
    assert not done.stderr
    return done.stdout, done.returncode, project.files()


@pytest.mark.parametrize("name", LINES)
def test_output_and_files_equal_those_on_one_host(lab, name):
    expected = results(Project(lab, MEMBER, "local"), LINES[name])
    for host in (MEMBER, CLIENT) if name in FROM_A_CLIENT else (MEMBER,):
        assert results(Project(lab, host), LINES[name]) == expected, host


def test_a_host_with_another_file_of_that_name_reads_the_right_blocks(lab):
    project = Project(lab, MEMBER)
    project.on(1, f"mkdir -p {project.path}; cd {project.path}; seq 99 | tr 1 2 > n; touch -d tomorrow n")
    done = project.run(f"seq 99 > n; zmesh map -k --pipepart --block 50 '{PAUSE}; cat' :::: n")
    assert done.stdout.split() == [str(number) for number in range(1, 100)]


def meeting(lab, count):
    """Return a command that waits until it runs on `count` hosts."""
    met = f"{lab.hosts.config_home}/met-{next(_serial)}"
    return f"mkdir -p {met}; touch {met}/$(hostname); until set -- {met}/*; [ $# = {count} ]; do sleep 0.05; done"


@pytest.mark.parametrize(("host", "flags"), [(MEMBER, ""), (MEMBER, "--wd ."), (MEMBER, "--pipe -N1"), (CLIENT, "")])
def test_command_lines_use_all_hosts_silently(lab, host, flags):
    project = Project(lab, host)
    done = project.run(f"seq 6 | zmesh map {flags} '{meeting(lab, 3)}; hostname; : {{#}}'")
    assert set(done.stdout.split()) == {"host-0", "host-1", "host-2"}
    assert not done.stderr


def test_hosts_that_share_the_directory_are_used(lab):
    shared = f"{lab.hosts.config_home}/shared-{next(_serial)}"
    line = f"mkdir {shared}; cd {shared}; seq 6 | zmesh map '{meeting(lab, 3)}; hostname > {{}}'; sort -u *"
    done = Project(lab, MEMBER).run(line)
    assert (done.stdout.split(), done.stderr) == (["host-0", "host-1", "host-2"], "")


def test_jobs_on_another_host_get_the_callers_variables_and_the_hosts_resources(lab):
    setup = "export OUT=results ABSOLUTE=/new https_proxy=ours; f() { echo $OUT $ABSOLUTE; }; export -f f"
    command = "f; echo ${CUDA_VISIBLE_DEVICES-all} ${OMP_NUM_THREADS-all}; [ x$https_proxy != xours ] && : {}"
    done = Project(lab, MEMBER).run(f"{setup}; zmesh map --on {lab.hosts.address(2)} '{command}' ::: x")
    assert (done.stdout, done.returncode) == ("results /new\nall all\n", 0)


def test_files_are_copied_to_and_from_the_hosts_own_directory(lab):
    line = f"zmesh map --on {lab.hosts.address(2)} --transferfile {{}} --return {{}}.out 'cp {{}} {{}}.out' ::: 1.gz"
    project = Project(lab, MEMBER)
    assert project.run(line).stderr == ""
    assert project.files()["work/1.gz.out"][1] == project.files()["work/1.gz"][1]
    assert project.on(2, f"ls {project.path}").split() == ["1.gz", "1.gz.out"]


def test_a_mesh_without_cpus_runs_the_jobs_on_the_callers_node():
    with Cluster(1, cpus=0) as cluster:
        cluster.up(0)
        assert Project(cluster, MEMBER).run("zmesh map echo ::: a").stdout == "a\n"


def test_jobs_get_all_variables_except_those_of_the_machine_and_credentials(lab):
    line = f"TOOLS=/absent MY_TOKEN=t zmesh map --on {lab.hosts.address(2)} %s 'echo $HOME $TOOLS $MY_TOKEN' ::: x"
    project = Project(lab, MEMBER)
    for place in "", f"cd {lab.hosts.config_home}; ":
        assert project.run(place + line % "").stdout == f"{lab.hosts.home(2)} /absent x\n"
    assert project.run(line % "--env MY_TOKEN").stdout == f"{lab.hosts.home(2)} /absent t x\n"
    here = f"MY_TOKEN=t zmesh map --on {lab.hosts.address(MEMBER)} 'echo $MY_TOKEN' ::: x"
    assert project.run(here).stdout == "t x\n"


def test_exec_restricts_no_threads_and_causes_no_warnings(lab):
    project = Project(lab, MEMBER)
    done = project.run("zmesh exec --all -- 'echo ${OMP_NUM_THREADS-all} ${CUDA_VISIBLE_DEVICES-all}' | cut -f2")
    assert (done.stdout, done.stderr) == ("all all\n" * 3, "")
    place = f"label_selector={{'ray.io/node-id': '{lab.node_id(1)}'}}"
    read = f"zmesh.remote(lambda: open('settings.ini').read()).options({place})"
    code = f"import zmesh; print(zmesh.get({read}.remote()))"
    done = project.run(f'python -c "{code}"')
    assert (done.stdout, done.stderr) == ("rate\n\n", "")


def test_a_host_that_joins_during_a_run_gets_the_directory_too():
    with Cluster(2) as cluster:
        cluster.up(0)
        project = Project(cluster, MEMBER)
        line = "zmesh map -k 'touch began $(hostname); until [ -e go ]; do sleep 0.05; done; zcat {} | wc -l' ::: *.gz"
        run = cluster.hosts.popen(
            0, ["bash", "-c", line], env=project.env, cwd=project.path, stdout=subprocess.PIPE, text=True
        )
        until(lambda: "work/began" in project.files())
        join(cluster, 1)
        until(lambda: "work/host-1" in project.files())
        project.run("touch go")
        assert run.communicate(timeout=60)[0].split() == list("123456")


@pytest.mark.expects_warnings("map.rerun")
def test_jobs_move_on_if_a_remaining_host_dies():
    with Cluster(3) as cluster:
        cluster.start()
        project = Project(cluster, MEMBER)
        dies = f"[ $(hostname) = host-1 -a {{}} -gt 4 ] && kill -9 {cluster.pid(1)} && sleep 60"
        done = project.run(f"seq 16 | zmesh map --wd . -k '{PAUSE}; {dies}; echo {{}}'")
        assert (done.stdout.split(), done.returncode) == ([str(n) for n in range(1, 17)], 0), done.stderr
        assert "rerunning job" in done.stderr


def test_tables_and_messages_show_host_names_and_commands_accept_them():
    with Cluster(3) as cluster:
        cluster.start()
        project = Project(cluster, MEMBER)
        assert project.run("zmesh exec host-1 hostname").stdout == "host-1\n"
        assert project.run("zmesh map --on host-2 'hostname; :' ::: x").stdout == "host-2\n"
        assert sorted(project.run("zmesh exec --all hostname").stdout.split()) == sorted(
            [f"host-{host}" for host in range(3)] * 2
        )
        for command in "status", "doctor", "tasks":
            output = project.run(f"zmesh {command}").stdout
            assert {"host-0", "host-1", "host-2"} <= set(output.split()), output
        assert [project.run(f"zmesh logs --on {name}").returncode == 0 for name in ("default@host-2", "host-9")] == [
            True,
            False,
        ]
        node, pid = cluster.node_id(2), cluster.pid(2)
        code = f"""
options = dict(max_retries=0, label_selector={{"ray.io/node-id": "{node}"}})
try:
    zmesh.get(zmesh.remote(**options)(lambda: (os.kill({pid}, 9), time.sleep(60))).remote())
except Exception as error:
    print(json.dumps(str(error)))
"""
        assert f"host-2 (node {node})" in cluster.ask(0, code)
