"""The recipes for clouds and containers, against mocks on loopback, fake commands and schemas."""

import contextlib
import http.server
import json
import re
import shlex
import subprocess
import sys
import threading

import pytest

from tests.hosts import recipes
from zmesh import pools
from zmesh_cli.node import up

ROOT = recipes.DOCS.parent
UP = "zmesh up --name spot-7 --host auto --join 192.0.2.1:27700 --join [2001:db8::1]:27700"


def aws(request, state):
    if (request.command, request.path) == ("PUT", "/latest/api/token"):
        return (200, "t0ken") if request.headers["X-aws-ec2-metadata-token-ttl-seconds"] else (400, "")
    if request.headers["X-aws-ec2-metadata-token"] != "t0ken":
        return 401, ""
    is_due = state == "notice" and request.path == "/latest/meta-data/spot/instance-action"
    return (200, '{"action": "terminate"}') if is_due else (404, "")


def google(request, state):
    if request.headers["Metadata-Flavor"] != "Google" or request.path != "/computeMetadata/v1/instance/preempted":
        return 403, ""
    return 200, "TRUE" if state == "notice" else "FALSE"


def azure(request, state):
    if request.headers["Metadata"] != "true" or "api-version=" not in request.path:
        return 400, ""
    if request.path.startswith("/metadata/instance/compute/name?"):
        return 200, "set_1"
    others = [{"EventType": "Preempt", "Resources": ["set_12"]}, {"EventType": "Freeze", "Resources": ["set_1"]}]
    events = {"quiet": [], "others": others, "notice": [*others, {"EventType": "Preempt", "Resources": ["set_1"]}]}
    return 200, json.dumps({"DocumentIncarnation": 1, "Events": events[state]}, indent=1)


@contextlib.contextmanager
def mock(respond):
    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            status, body = respond(self)
            self.send_response(status)
            self.end_headers()
            self.wfile.write(body.encode())

        def do_PUT(self):
            self.do_GET()

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield f"127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


@pytest.mark.parametrize(("title", "service"), [("# AWS", aws), ("# Google", google), ("# Azure", azure)])
@pytest.mark.parametrize("state", ["quiet", "others", "notice", "broken"])
def test_preemption_check_script_exits_with_zero_only_if_the_host_is_being_preempted(title, service, state):
    with mock(lambda request: (500, "TRUE") if state == "broken" else service(request, state)) as address:
        script, count = re.subn(
            r"http://[^/]+", f"http://{address}", recipes.block("operations/clusters.md", "sh", title)
        )
        assert count == 1
        assert re.findall(r"://([^/]+)", script) == [address]
        assert not re.search(r"169\.254|\.internal", script), "nothing may reach a real metadata service"
        done = subprocess.run(["sh", "-c", script], capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode == 0) == (state == "notice")
    if state != "notice":
        assert bool(done.stdout + done.stderr) == (state == "broken"), "output makes the node log a failure"


FAKE = """#!{python} -IS
import json, os, sys
with open({log!r}, "a") as log:
    print(json.dumps([sys.argv[1:], sys.stdin.read()]), file=log)
print(os.environ["OUTPUT"])
sys.exit(int(os.environ["CODE"]))
"""


def run_with_fake(folder, program, command, output="", code=0):
    """Run a pool's command with nothing but a fake on its PATH. Return (exit code, [(arguments, input)])."""
    log = folder / "calls"
    log.write_text("")
    (folder / program).write_text(FAKE.format(python=sys.executable, log=str(log)))
    (folder / program).chmod(0o755)
    command = command.replace("{up}", UP).replace("{id}", "spot-7")
    environment = {"PATH": str(folder), "OUTPUT": output, "CODE": str(code)}
    done = subprocess.run(["/bin/sh", "-c", command], env=environment, input=b"", capture_output=True, check=False)
    return done.returncode, [json.loads(line) for line in log.read_text().splitlines()]


def options_of_up(script):
    """Return the options of the `zmesh up` in a shell script, as the command parses them."""
    return up.make_context("up", shlex.split(script.partition("zmesh up ")[2].partition(";")[0])).params


@pytest.mark.parametrize("name", ["spot", "lab", "slurm", "local", "pods"])
def test_each_documented_pool_has_valid_settings(name):
    assert pools._checked(recipes.pool(name))["name"] == name


def test_the_aws_pool_terminates_its_instances(tmp_path):
    pool = recipes.pool("spot")
    code, ((words, _),) = run_with_fake(tmp_path, "aws", pool["start"])
    options = dict(zip(words[2::2], words[3::2], strict=True))
    assert (code, options["--client-token"]) == (0, "spot-7")
    assert options["--instance-initiated-shutdown-behavior"] == "terminate"
    assert options["--user-data"].startswith("#!/bin/sh\n")
    assert options_of_up(options["--user-data"])["foreground"]

    code, calls = run_with_fake(tmp_path, "aws", pool["stop"], "i-1\ti-2")
    assert (code, calls[-1][0]) == (0, ["ec2", "terminate-instances", "--instance-ids", "i-1", "i-2"])
    code, calls = run_with_fake(tmp_path, "aws", pool["stop"])
    assert (code, len(calls)) == (0, 1), "an instance that is gone counts as stopped"
    assert run_with_fake(tmp_path, "aws", pool["stop"], code=255)[0] == 255, "expired credentials do not"


@pytest.mark.slow
def test_the_kubernetes_pool_starts_a_valid_pod_with_the_declared_cpu_count(tmp_path):
    schemas = pytest.importorskip("kubernetes_validate")
    yaml = pytest.importorskip("yaml")
    pool = recipes.pool("pods")
    code, ((_, manifest),) = run_with_fake(tmp_path, "kubectl", pool["start"])
    pod = yaml.safe_load(manifest)
    schemas.validate(pod, schemas.latest_version(), strict=True)
    (container,) = pod["spec"]["containers"]
    assert (code, pod["metadata"]["name"], pod["spec"]["restartPolicy"]) == (0, "spot-7", "Never")
    assert float(container["resources"]["limits"]["cpu"]) == pool["resources"]["CPU"]
    assert options_of_up(container["command"][-1])["name"] == "spot-7"
    _, ((words, _),) = run_with_fake(tmp_path, "kubectl", pool["stop"])
    assert words[:4] == ["delete", "pod", "spot-7", "--ignore-not-found"]


def test_the_dockerfile_copies_the_required_files_and_containers_run_a_foreground_node():
    lines = (ROOT / "Dockerfile").read_text().splitlines()
    copied = {path for line in lines if line.startswith("COPY ") for path in line.split()[1:-1]}
    assert all((ROOT / path).exists() for path in copied)
    assert copied >= {"pyproject.toml", "setup.cfg", "README.md", "LICENSE", "docs/zmesh.1", "zmesh", "cli"}
    commands = [shlex.join(json.loads(lines[-1].removeprefix("CMD ")))]
    for name in ("compose.yaml", "kubernetes.yaml"):
        text = (recipes.DOCS / "examples" / name).read_text()
        assert set(re.findall(r"image: (\S+)", text)) == {"me/zmesh"}
        commands += re.findall(r"command: .*?(zmesh up [^\]\n]*)", text)
    assert [options_of_up(command)["foreground"] for command in commands] == [True] * 5


def test_all_containers_may_mount():
    yaml = pytest.importorskip("yaml")
    for service in yaml.safe_load((recipes.DOCS / "examples/compose.yaml").read_text())["services"].values():
        assert (service["devices"], service["cap_add"]) == (["/dev/fuse"], ["SYS_ADMIN"])
    for text in (recipes.DOCS / "examples/kubernetes.yaml").read_text(), recipes.pool("pods")["start"]:
        assert text.count("image: ") == text.count("securityContext: {privileged: true}")
