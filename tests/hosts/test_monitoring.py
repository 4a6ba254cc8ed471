"""After a generated run from a remote client, the commands, the page and Prometheus all show what has happened.

The hosts have different clocks. ZMESH_SEEDS sets the number of runs.
"""

import contextlib
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests import browser
from tests.hosts.cluster import ZMESH, Cluster
from tests.hosts.namespaces import why_not
from tests.until import until

PROMETHEUS = shutil.which("prometheus", path=f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(bool(why_not()), reason=why_not() or "namespaces are permitted"),
    pytest.mark.skipif(not (PROMETHEUS and browser.PROGRAM), reason="`.ci/run --all install` installs both"),
]
ROOT = Path(__file__).parents[2]
SCRAPING = """
scrape_configs:
  - job_name: zmesh
    honor_labels: true
    scrape_interval: 3s
    authorization: {credentials: TOKEN}
    static_configs: [{targets: ["127.0.0.1:27703"]}]
"""
READ_PROMETHEUS = """
import urllib.parse, urllib.request
query = urllib.parse.urlencode({"query": "sum by (function, outcome) (zmesh_tasks_total) > 0"})
rows = []
for _ in range(120):
    time.sleep(0.5)
    try:
        rows = json.load(urllib.request.urlopen(f"http://127.0.0.1:9090/api/v1/query?{query}"))["data"]["result"]
    except OSError:
        continue
    if rows:
        break
print(json.dumps([[row["metric"]["function"], row["metric"]["outcome"], int(row["value"][1])] for row in rows]))
"""
READ_PAGE = """
sys.path.insert(0, ROOT)
from tests.browser import browser
texts = {}
with browser() as tab:
    tab.look(1280, 1000)
    tab.open(ADDRESS)
    for screen, words in SCREENS.items():
        tab.run(f"location.hash = {json.dumps('#/' + screen)}")
        tab.until(words)
        texts[screen] = tab.text()
        if folder := os.environ.get("PICTURES"):
            tab.picture(f"{folder}/{screen.partition('?')[0] or 'now'}.png", whole=True)
    assert not tab.complaints, tab.complaints
print(json.dumps(texts))
"""


class Mesh:
    """Hosts 0 and 1 stay, host 2 is lost, and host 3 is a laptop."""

    def __init__(self, cluster, stack):
        self.cluster, self.stack = cluster, stack
        cluster.up(0, None, "--resources", '{"kept": 1}')
        cluster.up(1, 0, "--resources", '{"kept": 1}', "--num-gpus", "2")
        cluster.up(2, 0, "--resources", '{"spare": 1}')
        cluster.await_members(0, 3)

    def start(self, host, *command, **options):
        process = self.stack.enter_context(self.cluster.hosts.popen(host, command, text=True, **options))
        self.stack.callback(process.kill)
        return process

    def ask(self, *command):
        return json.loads(self.text(*command, "--json"))

    def text(self, *command):
        done = self.cluster.hosts.run(0, [ZMESH, *command], timeout=60)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def counts(self, *keys):
        totals = {row["function"]: sum(row[key] for key in keys) for row in self.ask("top")["functions"]}
        return {name: count for name, count in totals.items() if count}


@pytest.mark.parametrize("seed", range(1, 1 + int(os.environ.get("ZMESH_SEEDS", "1"))))
@pytest.mark.expects_warnings("session.dropped_work")
def test_every_view_shows_what_has_happened(seed):
    with Cluster(4, cpus=2, store="100M") as cluster, contextlib.ExitStack() as stack:
        mesh = Mesh(cluster, stack)
        variables = f"SPARE_PID={cluster.pid(2)}", f"PYTHONPATH={ROOT}", "FAKE_DEV=/tmp"
        command = "env", *variables, sys.executable, str(ROOT / "tests/hosts/generated_runs.py")
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        program = mesh.start(3, *command, f"{cluster.hosts.address(0)}:27700", str(seed), **pipes)
        truth = json.loads(program.stdout.readline())
        check_commands(mesh, truth)
        address = mesh.start(0, ZMESH, "dashboard", "--no-browser", stdout=subprocess.PIPE).stdout.readline().strip()
        check_page(mesh, truth, address)
        check_exit(mesh, program)
        assert mesh.counts("failed", "died") == truth["failed"]
        assert "unobtainable" in str(mesh.ask("failures"))
        check_prometheus(mesh, truth, address.partition("token=")[2])
        if seed % 2:
            code = "from zmesh.watch.watch import Watch\nprint(json.dumps(Watch('default').jobs()['searches']))"
            assert [(one["name"], one["ended"], one["best"]) for one in cluster.ask(0, code)] == [("search", 3, 1)]


def check_commands(mesh, truth):
    until(lambda: mesh.counts("running", "queued", "waiting") == {})
    assert mesh.counts("done") == truth["done"]
    assert mesh.counts("failed", "died") == truth["failed"]
    now = mesh.ask("top")
    assert (now["nodes"], len(now["missing"]), now["waits"]) == ({"alive": 2, "total": 3}, 1, [])
    assert sum(row["count"] for row in mesh.ask("failures")) == now["tasks"]["failed"]
    failures = mesh.ask("tasks", "--state", "failed", "--limit", "1000")
    assert sum(row["count"] for row in failures) == now["tasks"]["failed"]
    assert all(row["error"] and now["time_s"] - 600 < row["ended_s"] < now["time_s"] for row in failures)
    actors = mesh.ask("actors")
    assert {row["name"]: (row["state"], row["restarts"]) for row in actors if row["name"]} == {
        name: (state, 1) for name, state in truth["actors"].items()
    }
    others = [(row["class_name"], row["calls"]) for row in actors if not row["name"] and row["state"] == "ALIVE"]
    assert others == [("ServeReplica:shop:Idle", 0)] * 2
    (gpu_host,) = (member["node"] for member in mesh.ask("status")["members"] if member["total"].get("GPU"))
    assert {row["node"] for row in mesh.ask("tasks", "--function", "on_gpu")} == {gpu_host}
    hosted = {row["function"] for row in mesh.ask("workers") if row["state"] == "serving"}
    assert hosted <= {"Db", "ServeReplica:shop:Idle", "objective", "loop"}
    status = mesh.text("status")
    assert ("services   Serve" in status, "detached" in status) == (True, False)
    assert mesh.ask("status")["detached"] == []
    for task, line in list(truth["lines"].items())[:3]:
        output = mesh.cluster.hosts.run(0, [ZMESH, "logs", "--task", task]).stdout
        assert (line in output, output.count("cost")) == (True, 1)


def check_exit(mesh, program):
    print(file=program.stdin, flush=True)
    waiting = program.stdout.readline().strip()
    until(lambda: mesh.counts("running") == {"unfinished": 1})
    rows = [line.split() for line in mesh.text("top").splitlines()]
    heads, row = (next(row for row in reversed(rows) if row[:1] == [name]) for name in ("FUNCTION", "waiting"))
    assert (row[heads.index("QUEUED")], row[heads.index("WAITING")]) == ("0", "1")
    program.stdin.close()
    assert program.wait(120) == 0
    assert [(row["task_id"], row["state"]) for row in mesh.ask("tasks", "--function", "waiting")] == [
        (waiting, "CANCELLED")
    ]
    until(lambda: mesh.counts("cancelled").items() >= {"unfinished": 1, "waiting": 1}.items())


def check_page(mesh, truth, address):
    (first, *_) = mesh.ask("tasks", "--function", "fail")
    screens = {
        "": "Functions",
        "tasks?state=FAILED": "impossible",
        f"task?id={first['task_id']}": "no price",
        "actors": "db0",
        "hosts": "1 lost",
        "memory": "private memory",
        "logs?q=cost $0 [INFO]": "cost $0",
        "jobs": "healthy",
        "profile": "No profile yet",
    }
    texts = mesh.cluster.ask(0, f"ROOT, ADDRESS, SCREENS = {(str(ROOT), address, screens)!r}\n{READ_PAGE}", 180)
    overview = " ".join(texts[""].split())
    assert f"Failed {sum(truth['failed'].values())} " in overview
    assert "is missing from the totals" in overview
    assert "cost $1" not in texts["logs?q=cost $0 [INFO]"]
    assert not any(name in text for text in texts.values() for name in ("Listener", "Controller", "Supervisor"))


def check_prometheus(mesh, truth, token):
    home = Path(mesh.cluster.hosts.home(0))
    (home / "prometheus.yml").write_text(SCRAPING.replace("TOKEN", token))
    options = f"--config.file={home}/prometheus.yml", f"--storage.tsdb.path={home}/data", "--log.level=error"
    mesh.start(0, PROMETHEUS, *options, "--web.listen-address=127.0.0.1:9090")
    done, failed = {}, {}
    for function, outcome, count in mesh.cluster.ask(0, READ_PROMETHEUS, 120):
        if outcome != "cancelled":
            totals = done if outcome == "succeeded" else failed
            totals[function] = totals.get(function, 0) + count
    assert (done, failed) == (truth["done"], truth["failed"])
