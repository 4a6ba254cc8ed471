"""Shell scripts control zmesh with Ray's commands."""

import json
import os
import re
import socket
import sys
import tempfile
import zipfile
from unittest.mock import Mock

import pytest

from cli.ray import nodes
from tests.as_ray.programs import ZMESH, run
from tests.ports import free_ports
from tests.until import until
from zmesh.exceptions import MeshError

# The scripts pass --dashboard-port, as those of Ray do.
pytestmark = [pytest.mark.slow, pytest.mark.expects_warnings("ray.ignored_option")]

HEAD = "ray start --head --node-ip-address 127.0.0.1 --port $PORT --num-cpus 2 --dashboard-port $WEB"
WORKER = "ray start --address localhost:$PORT --num-cpus 1"


@pytest.fixture
def sh(tmp_path):
    """Return a function that runs a script. With its own runtime directory, `ray stop` sees only the test's nodes."""
    with tempfile.TemporaryDirectory(prefix="zt-") as runtime:
        env = os.environ | {"XDG_RUNTIME_DIR": runtime, "PORT": str(free_ports()), "WEB": str(free_ports())}
        env["RAY_TMPDIR"] = str(tmp_path)
        env["PATH"] = f"{os.path.dirname(sys.executable)}:{env['PATH']}"

        def run_script(script, code=0):
            done = run(*ZMESH, "as-ray", "sh", "-ec", script, env=env, cwd=tmp_path, check=False)
            assert done.returncode == code, done.stdout + done.stderr
            return done.stdout + done.stderr

        yield run_script
        run_script("ray stop --force")


def test_nodes_on_one_host_form_a_cluster_and_stop_with_the_head(sh, tmp_path):
    sh("ray status", 1)
    started = sh(f"{HEAD} --node-name head --include-dashboard=false --redis-password hunter2")
    assert re.findall(r"(\S+) has no effect", started) == ["--node-name", "--redis-password"]
    assert "hunter2" not in started
    sh(HEAD, 1)
    sh(f"""{WORKER} --labels zone=a & {WORKER} --labels zone=b --resources '{{"units": 8}}'; wait $!""")
    until(lambda: {" 0.0/4.0 CPU", " 0.0/8.0 units"} <= set(sh("ray status --address 127.0.0.1:$PORT").splitlines()))
    assert sh("ray health-check; ray status").count("node_") == 3
    (head,) = json.loads(sh("ray list nodes --format json -f state=ALIVE -f is_head_node=true"))
    (tmp_path / "program.py").write_text("""
import ray
ray.init()
here = lambda: ray.get_runtime_context().get_node_id()
print(here(), ray.get(ray.remote(resources={"node:__internal_head__": 0.01})(here).remote()))
selectors = [{"zone": "b"}, {"zone": "in(a,c)"}, {"zone": "!in(a,b)"}]
group = ray.util.placement_group([{"CPU": 1}] * 3, bundle_label_selector=selectors)
zone = ray.remote(lambda: ray.get_runtime_context().get_node_labels().get("zone"))
print(*ray.get([zone.options(placement_group=group, placement_group_bundle_index=i).remote() for i in range(3)]))
assert ray.util.placement_group_table(group)["bundles"][0] == {"CPU": 1}
assert not ray.util.placement_group([{"CPU": 1}], bundle_label_selector=[{"zone": "c"}]).wait(0.2)
""")
    output = sh("RAY_ADDRESS=http://localhost:$WEB python program.py")
    assert output.split()[:5] == [head["node_id"], head["node_id"], "b", "a", "None"]
    sh("zmesh down")
    until(lambda: sh("python -c 'from zmesh import lifecycle; print(lifecycle.running())'") == "[]\n")


def test_jobs_have_rays_exit_codes_and_end_with_the_cluster(sh):
    sh(HEAD)
    assert "a  b\n\nJob 'first' succeeded" in sh("ray job submit --submission-id first -- echo 'a  b'")
    assert "already exists" in sh("ray job submit --submission-id first -- true", 1)
    assert "' failed" in sh("ray job submit -- sh -c 'exit 7'", 1)
    job = re.search(r"Job '(raysubmit_\w+)' submitted successfully", sh("ray job submit --no-wait sleep 1000"))[1]
    until(lambda: f"Status for job '{job}': RUNNING" in sh(f"ray job status {job}"))
    sh(f"ray job delete {job}", 1)
    assert "was stopped" in sh(f"ray job stop {job}; ray job delete {job}")
    sh(f"ray job status {job}", 1)
    assert sh("ray job logs first") == "a  b\n"
    assert "submission_id='first'" in sh("ray job list")
    sh(f"ray stop; {HEAD}")
    assert sh("ray job list") == "[]\n"


@pytest.mark.expects_warnings("ray.address_file")
def test_start_obeys_rays_variables_and_writes_the_address_of_the_head(sh, tmp_path):
    overrides = """RAY_OVERRIDE_RESOURCES='{"CPU": 3, "a": 5}' RAY_OVERRIDE_LABELS='{"zone": "b"}'"""
    sh(f"""{overrides} {HEAD} --resources '{{"a": 1, "b": 2}}' --labels zone=a""")
    (head,) = json.loads(sh("ray list nodes --format json"))
    assert [*map(head["resources_total"].get, ("CPU", "a", "b")), head["labels"]["zone"]] == [3, 5, 2, "b"]
    assert sh("ray list nodes | awk '/ALIVE/ {print $1, $2, $3}'") == f"0 {head['node_id']} 127.0.0.1\n"
    sh("ray health-check --component ray_client_server")
    sh("ray health-check --component other", 1)
    sh(f"{WORKER} --temp-dir $PWD/own")
    assert "cannot write /dev/null/ray_current_cluster" in sh(f"{WORKER} --temp-dir /dev/null")
    assert [(tmp_path / name / "ray_current_cluster").read_text() for name in ("ray", "own")] == [head["address"]] * 2
    sh("ray stop --force")
    assert os.listdir(tmp_path / "ray") == []


def test_any_printable_text_is_a_job_id(sh, tmp_path):
    (tmp_path / "app").mkdir()
    (tmp_path / "program.py").write_text("""
import ray, time
client = ray.job_submission.JobSubmissionClient()
names = ["llama-3.1-8b", "org/model:v1", "../up", "..", "a", "a.0@1", "a%2E0", "a.0", "é ?#*[x]", "x" * 200]
for name in names:
    client.submit_job(entrypoint='echo "$ZMESH_JOB"', submission_id=name, runtime_env={"working_dir": "app"})
while not all(client.get_job_status(name).is_terminal() for name in names):
    time.sleep(0.1)
assert [client.get_job_logs(name) for name in names] == [f"{name}\\n" for name in names]
assert [job.status for job in client.list_jobs()] == ["SUCCEEDED"] * len(names)
""")
    sh(f"{HEAD}; python program.py")
    assert sh("ray job logs org/model:v1") == "org/model:v1\n"


def test_a_job_knows_its_head_and_metadata_and_is_listed_with_rays_keys(sh, tmp_path):
    (tmp_path / "show.py").write_text("""
import json, os, ray
metadata = json.loads(os.environ["RAY_JOB_CONFIG_JSON_ENV_VAR"])["metadata"]
assert metadata == {"job_submission_id": "v1.0", "job_name": "v1.0", "team": "a"}, metadata
assert os.environ["RAY_ADDRESS"] == "127.0.0.1:" + os.environ["PORT"]
ray.init(os.environ["RAY_ADDRESS"])
assert {job.type: job.submission_id for job in ray.util.state.list_jobs()} == {"SUBMISSION": "v1.0", "DRIVER": None}
""")
    absent = json.dumps(dict.fromkeys(["pip", "conda", "nsight", "working_dir", "env_vars"]))
    sh(f"""{HEAD}; {WORKER} --resources '{{"other": 1}}'""")
    options = """--metadata-json '{"team": "a"}' --entrypoint-resources '{"other": 1}'"""
    sh(f"ray job submit --submission-id v1.0 {options} --runtime-env-json '{absent}' python show.py")
    listed = "ray list jobs --format json -f submission_id=v1.0 -f type=SUBMISSION -f status=SUCCEEDED"
    until(lambda: json.loads(sh(listed)))
    assert {"message": None, "driver_exit_code": 0}.items() <= json.loads(sh(listed))[0].items()
    (tmp_path / "large.py").write_text("""
import ray
client = ray.job_submission.JobSubmissionClient()
client.submit_job(entrypoint="true", submission_id="large", metadata={"notes": "x" * 200_000})
""")
    assert "Job 'large' succeeded" in sh("python large.py; ray job logs -f large")


@pytest.mark.expects_warnings("jobs.ignored_option")
def test_the_environment_of_a_job_reaches_its_command_and_its_tasks(sh, tmp_path):
    with zipfile.ZipFile(tmp_path / "tiny-1-py3-none-any.whl", "w") as wheel:
        wheel.writestr("tiny.py", "VALUE = 'installed'")
        wheel.writestr("tiny-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: tiny\nVersion: 1\n")
        wheel.writestr("tiny-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr("tiny-1.dist-info/RECORD", "")
    (tmp_path / "hooks.py").write_text("calls = []\ndef setup(): calls.append(1)")
    (tmp_path / "app").mkdir()
    (tmp_path / "app/main.py").write_text("""
import os, ray
def look():
    import hooks, tiny
    return tiny.VALUE, len(hooks.calls), os.environ["A"], os.environ.get("B"), os.path.exists("main.py")
ray.init(runtime_env={"env_vars": {"B": "init"}})
print(*look(), *ray.get(ray.remote(look).remote()))
""")
    (tmp_path / "submit.py").write_text("""
import os, ray
from ray.job_submission import JobSubmissionClient
client = JobSubmissionClient(f"http://127.0.0.1:{os.environ['WEB']}", metadata={"team": "a"}, headers={"a": "b"})
ray.init(namespace="later")
assert ray.get_runtime_context().namespace == "later"
ray.shutdown()
environment = {"working_dir": "app", "py_modules": ["hooks.py"], "worker_process_setup_hook": "hooks.setup"}
environment |= {"pip": ["--no-index", "./tiny-1-py3-none-any.whl"], "env_vars": {"A": "job"}}
details = client.get_job_info(client.submit_job(entrypoint="python main.py", job_id="it", runtime_env=environment))
assert (details.metadata, details.runtime_env["env_vars"]) == ({"team": "a"}, {"A": "job"})
""")
    assert "headers and verify have no effect" in sh(f"{HEAD}; python submit.py")
    assert "installed 0 job None True installed 1 job init True" in sh("ray job logs -f it")
    assert "No matching distribution" in sh(
        """ray job submit --runtime-env-json '{"pip": ["--no-index", "tiny==2"]}' true""", 1
    )


@pytest.mark.parametrize(("of_node", "visible"), [("CUDA_VISIBLE_DEVICES=2,3", "2,3"), ("", "unset")])
def test_a_job_has_the_variables_and_gpus_of_its_node(sh, tmp_path, of_node, visible):
    (tmp_path / "show.sh").write_text('echo "<$A $B ${C-unset} ${CUDA_VISIBLE_DEVICES-unset}>"')
    sh(f"unset CUDA_VISIBLE_DEVICES; A=node B=node {of_node} {HEAD}")
    assert f"<node own own {visible}>" in sh("B=own C=own CUDA_VISIBLE_DEVICES=7 ray job submit sh show.sh")
    given = json.dumps({"env_vars": {"A": "job", "CUDA_VISIBLE_DEVICES": "5"}})
    assert "<job node unset 5>" in sh(f"ray job submit --runtime-env-json '{given}' sh show.sh")
    if of_node:
        assert re.search("<node node unset [23]>", sh("ray job submit --entrypoint-num-gpus 1 sh show.sh"))


def test_the_state_omits_job_managers_and_an_unknown_job_is_a_runtime_error(sh, tmp_path):
    (tmp_path / "program.py").write_text("""
import pytest, ray
from ray.util import state
client = ray.job_submission.JobSubmissionClient()
with pytest.raises(RuntimeError, match="does not exist"):
    client.get_job_status("unknown")
own = ray.remote(type("JobManager", (), {"ping": lambda self: 1})).options(name="own").remote()
ray.get(own.ping.remote())
(actor,) = state.list_actors(filters=[("class_name", "=", "JobManager")])
assert actor.name == "own"
while not (calls := [task for task in state.list_tasks() if task.name.startswith("JobManager.")]):
    pass
assert {task.actor_id for task in calls} == {actor.actor_id}, calls
""")
    sh(f"{HEAD}; ray job submit true; python program.py")


@pytest.mark.expects_warnings("ray.ignored_option")
def test_actors_are_listed_after_the_program_or_task_that_created_them(sh, tmp_path):
    (tmp_path / "program.py").write_text("""
import ray
make = lambda **options: ray.remote(dict).options(**options).remote()
actors = [ray.get(ray.remote(make).remote(name="of a task")), make(name="detached", lifetime="detached")]
ray.get([actor.get.remote(1) for actor in actors])
assert {"of a task", "detached"} <= {actor.name for actor in ray.util.state.list_actors()}
actors += make(), make(name="other", namespace="elsewhere")
listed = {actor.name: actor.ray_namespace for actor in ray.util.state.list_actors(detail=True)}
expected = [ray.get_runtime_context().namespace, "default", "elsewhere"]
assert [listed[name] for name in ("", "detached", "other")] == expected
""")
    sh(f"{HEAD}; python program.py")
    assert len(json.loads(sh("ray list actors --format json -f name=detached -f state=ALIVE"))) == 1


def test_a_job_on_another_node_has_rays_commands_and_its_explicit_paths(sh, tmp_path):
    (tmp_path / "show.sh").write_text('ray health-check --address "${RAY_ADDRESS?}" && echo "<$LD_LIBRARY_PATH>"')
    sh(f"""{HEAD}; {WORKER} --resources '{{"other": 1}}'""")
    variables = json.dumps({"env_vars": {"LD_LIBRARY_PATH": "/explicit"}})
    submit = f"""ray job submit --entrypoint-resources '{{"other": 1}}' --runtime-env-json '{variables}'"""
    assert "</explicit>" in sh(f"{submit} sh show.sh")


@pytest.mark.expects_warnings("jobs.large_directory")
def test_a_job_may_write_more_than_a_package_can_hold_before_it_connects(sh, tmp_path):
    (tmp_path / "app").mkdir()
    (tmp_path / "app/main.py").write_text("""
import os, ray
open("download", "w").truncate(2**30)
print(ray.get(ray.remote(os.path.getsize).remote("download")))
""")
    output = sh(f"{HEAD}; ray job submit --working-dir app python main.py")
    assert "Only the program's modules" in output
    assert str(2**30) in output


def test_init_replaces_the_connection_of_a_job_client_only_until_the_program_uses_it(sh, tmp_path):
    (tmp_path / "program.py").write_text("""
import pytest, ray
client = ray.job_submission.JobSubmissionClient()
client.submit_job(entrypoint="true")
ray.init(namespace="later", ignore_reinit_error=True)
assert ray.get_runtime_context().namespace == "later"
ray.shutdown()
client.list_jobs()
actor = ray.remote(dict).remote(key=1)
with pytest.raises(RuntimeError):
    ray.init(namespace="too late")
with pytest.raises(ValueError, match="cannot apply namespace"):
    ray.init(namespace="too late", ignore_reinit_error=True)
print("value", ray.get(actor.get.remote("key")))
""")
    assert "value 1" in sh(f"{HEAD}; python program.py")


def test_a_url_that_may_be_a_tunnel_is_refused(sh):
    assert "tunnel" not in sh(f"{HEAD}; ray job list --address http://127.0.0.1:$WEB")
    with socket.create_server(("127.0.0.1", 0)) as tunnel:
        assert "tunnel" in sh(f"ray job list --address http://127.0.0.1:{tunnel.getsockname()[1]} && exit 1; true")


@pytest.mark.expects_warnings("as_ray.truncated_list")
def test_status_shows_pending_cpus_and_a_listing_reports_omitted_rows(sh, tmp_path):
    (tmp_path / "program.py").write_text("""
import subprocess, time, ray
refs = [ray.remote(time.sleep).remote(1000) for _ in range(5)]
while "pending tasks" not in (status := subprocess.getoutput("ray status")):
    pass
print(status, subprocess.getoutput("ray list tasks --limit 2"))
""")
    output = sh(f"{HEAD}; python program.py")
    assert "{'CPU': 1.0}: " in output
    assert "listing 2 of " in output


def test_a_job_client_never_uses_the_wrong_one_of_two_clusters(sh, tmp_path):
    other = free_ports()
    (tmp_path / "program.py").write_text(f"""
import os, pytest
from ray.job_submission import JobSubmissionClient
for scheme in "http://", "":
    JobSubmissionClient(scheme + "127.0.0.1:" + os.environ["PORT"])
with pytest.raises(ValueError, match="another mesh"):
    JobSubmissionClient("127.0.0.1:{other}")
with pytest.raises(Exception, match="absent"):
    JobSubmissionClient("absent")
print("refused")
""")
    sh(f"{HEAD}; ray start --head --node-ip-address 127.0.0.1 --port {other}")
    assert "refused" in sh("python program.py")


def test_stop_continues_after_an_error(monkeypatch):
    stop = Mock(side_effect=[PermissionError("denied"), None])
    monkeypatch.setattr(nodes, "lifecycle", Mock(running=lambda: ["first", "second"], stop=stop))
    with pytest.raises(MeshError, match="'first': denied"):
        nodes.stop.main([], standalone_mode=False)
    assert stop.call_args.args == ("second",)


def test_a_host_without_the_key_is_told_how_to_copy_it(sh):
    sh(HEAD)
    assert "zmesh key export | zmesh key import" in sh(f"XDG_CONFIG_HOME=$PWD/other {WORKER}", 1)


def test_symmetric_run_exits_with_its_command_and_leaves_no_node(sh):
    command = "ray symmetric-run --address 127.0.0.1:$PORT --num-cpus 3"
    assert "/3.0 CPU" in sh(f"{command} -- sh -c 'ray status; exit 7'", 7)
    assert "no node responded" in sh(f"RAY_SYMMETRIC_RUN_CLUSTER_WAIT_TIMEOUT=0 {command} --min-nodes 2 -- true", 1)
    assert "Did not find" in sh("ray stop")


def test_serve_takes_rays_options(sh, tmp_path):
    (tmp_path / "src").mkdir()
    (tmp_path / "src/hello.py").write_text(
        "from ray import serve\napp = serve.deployment(name='f')(lambda: 'hi').bind()"
    )
    sh(f"{HEAD}; serve start --http-port {free_ports()} --proxy-location HeadOnly")
    sh("serve run --app-dir src --non-blocking hello:app")
    sh("serve deploy --working-dir src --name second --route-prefix /2 hello:app -a http://localhost:$WEB")
    assert "status: RUNNING" in sh("serve status -n default")
    assert "status: RUNNING" in sh("serve status -n second")
    assert sh("serve config --name second").startswith("name: second\nroute_prefix: /2\n")
    assert "No config has been deployed" in sh("serve config -n third")
    assert "location: HeadOnly" in sh("serve config")
    assert "RUNNING" not in sh("serve shutdown -y; serve status")


@pytest.mark.parametrize(
    ("script", "code", "message"),
    [
        ("ray start", 1, "either --head"),
        (f"{HEAD} --resources '[1]'", 2, "JSON object"),
        (f"{HEAD} --labels zone", 1, "labels must"),
        ("ray symmetric-run --address 127.0.0.1:$PORT true", 1, "after `--`"),
        ("ray job list --address http://127.0.0.1:$WEB", 1, "no node of yours"),
        ("ray job list --address http://:x", 1, "not a valid URL"),
        (f"RAY_OVERRIDE_RESOURCES=4 {HEAD}", 1, "RAY_OVERRIDE_RESOURCES is invalid"),
        (f"""RAY_OVERRIDE_RESOURCES='{{"CPU": "x"}}' {HEAD}""", 1, "RAY_OVERRIDE_RESOURCES: CPU must"),
        ("ray memory", 2, "zmesh objects"),
    ],
)
def test_errors_name_their_cause(sh, script, code, message):
    assert message in sh(script, code)


def test_a_job_shares_its_directory_with_its_tasks_and_detached_actors(sh, tmp_path):
    for name in "app", "other":
        (tmp_path / name).mkdir()
        (tmp_path / name / "data").write_text(name)
    (tmp_path / "app/main.py").write_text("""
import os, pathlib, sys, ray
ray.init(namespace="n")
pathlib.Path("data").write_text("new")
read = lambda self=None: pathlib.Path("data").read_text()
for env, text in ({}, "new"), ({"env_vars": {"A": "b"}}, "new"), ({"working_dir": sys.argv[1] + "/other"}, "other"):
    assert ray.get(ray.remote(read).options(runtime_env=env).remote()) == text
actor = ray.remote(type("Reader", (), {"read": read})).options(name="reader", lifetime="detached").remote()
assert ray.get(actor.read.remote()) == "new"
os.symlink(os.getcwd(), sys.argv[1] + "/used")
""")
    (tmp_path / "later.py").write_text("""
import os, time, ray
ray.init(namespace="n")
client = ray.job_submission.JobSubmissionClient()
assert os.path.exists("unused/result")
for job in client.list_jobs():
    client.delete_job(job.submission_id)
while os.path.exists("unused"):
    time.sleep(0.05)
assert ray.get(ray.get_actor("reader").read.remote()) == "new"
ray.kill(ray.get_actor("reader"))
""")
    (tmp_path / "app/write.sh").write_text('touch result; ln -s "$PWD" "$1/unused"')
    submit = "ray job submit --working-dir app --"
    sh(f"{HEAD}; {submit} python main.py {tmp_path}; {submit} sh write.sh {tmp_path}; python later.py")
    until(lambda: not (tmp_path / "used").exists())


def test_a_detached_actor_of_a_job_sees_the_jobs_copy_and_not_the_original(sh, tmp_path):
    (tmp_path / "app").mkdir()
    (tmp_path / "app/data").write_text("original")
    (tmp_path / "app/main.py").write_text("""
import pathlib, ray
pathlib.Path("data").write_text("new")
read = lambda self=None: pathlib.Path("data").read_text()
actor = ray.remote(type("Reader", (), {"read": read})).options(name="reader", lifetime="detached").remote()
assert ray.get([ray.remote(read).remote(), actor.read.remote()]) == ["new", "new"]
""")
    sh(f"{HEAD}; zmesh run --working-dir app -- python main.py")
    assert (tmp_path / "app/data").read_text() == "new"


def test_states_and_errors_equal_the_terms_of_both_ray_and_zmesh(sh, tmp_path):
    (tmp_path / "program.py").write_text("""
import json, pickle, ray, yaml
from ray.util import state
failed = ray.remote(lambda: int("x")).remote()
ray.wait([failed])
while not (tasks := state.list_tasks(filters=[("state", "=", "FAILED")])):
    pass
(node,) = state.list_nodes()
assert node.state == "ALIVE" and node["state"] == "alive" and not node.state != "alive" and node.state != "dead"
assert tasks[0].error_type == "TASK_EXECUTION_EXCEPTION" and tasks[0].error_type == "ValueError"
copies = json.loads(json.dumps(node.state)), yaml.safe_load(yaml.dump(node.state)), node.asdict()["state"]
copies += yaml.safe_load(yaml.safe_dump(node.state)), pickle.loads(pickle.dumps(node.state))
assert {(type(copy), copy) for copy in copies} == {(str, "ALIVE")}
""")
    sh(f"{HEAD}; python program.py")
