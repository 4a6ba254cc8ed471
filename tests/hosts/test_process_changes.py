"""docs/internals/process-changes.md lists all that tells a driver, a worker and a replica from plain Python."""

import json
import pathlib
import re

import pytest

from tests.hosts import process_state
from tests.hosts.cluster import Cluster
from tests.hosts.namespaces import why_not
from tests.hosts.test_files import Project, start

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_not()), reason=why_not() or "namespaces are permitted")]

PAGE = pathlib.Path(__file__).parents[2] / "docs/internals/process-changes.md"
PROGRAM = """
import json, signal, sqlite3
import process_state
from zmesh import serve

signal.signal(signal.SIGHUP, signal.SIG_DFL)  # as in nodes, also if the tests run under nohup

def observe():
    return process_state.modules_to_import(), process_state.describe()

@serve.deployment(ray_actor_options={"resources": {"h1": 0.01}})
class Replica:
    def __call__(self):
        return observe()

states = {
    "remote worker": zmesh.get(on(1, observe).remote()),
    "local worker": zmesh.get(zmesh.remote(observe).options(num_cpus=0).remote()),
    "replica": serve.run(Replica.bind(), route_prefix=None).remote().result(),
    "driver": observe(),
}
serve.shutdown()
for role, (modules, state) in states.items():
    plain = json.loads(subprocess.check_output([sys.executable, "process_state.py", *modules]))
    states[role] = {name: (plain[name], now) for name, now in state.items() if plain.get(name, now) != now}
save("changes.json", json.dumps(states))
"""


def listed(heading):
    section = PAGE.read_text().partition(f"## {heading}\n")[2].partition("\n## ")[0]
    return set(re.findall(r"`([\w.]+)`", section))


def test_the_page_lists_every_change_of_a_process():
    with Cluster(2) as cluster:
        project = Project(start(cluster), {"process_state.py": pathlib.Path(process_state.__file__).read_text()})
        project.run(PROGRAM)
        changes = json.loads(project.files()["changes.json"])
    known = {"driver": listed("In your program")} | dict.fromkeys(changes.keys() - {"driver"}, listed("In workers"))
    unlisted = {
        (role, name): pair for role in changes for name, pair in changes[role].items() if name not in known[role]
    }
    assert not unlisted, "\n".join(map(str, sorted(unlisted.items())))


def test_only_launched_workers_get_an_audit_hook():
    """Python offers no way to list them, so this reads the source."""
    root = pathlib.Path(__file__).parents[2]
    sources = [*root.glob("zmesh/**/*.py"), *root.glob("cli/**/*.py")]
    assert sources
    assert [path for path in sources if "addaudithook" in path.read_text()] == [root / "zmesh/_launch/script.py"]
