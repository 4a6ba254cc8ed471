"""Applications run in a mesh with hosts of two releases, whichever release deploys them."""

import pytest

import zmesh
from tests.releases.history import extract_release
from tests.releases.host import CURRENT, SHARE_A_MESH, temporary_host

pytestmark = pytest.mark.slow
pytest.importorskip("starlette", reason="in the extra `serve`")

PROGRAM = """
import sys, zmesh
from zmesh import serve

zmesh.init(sys.argv[1])

@serve.deployment(ray_actor_options={"num_cpus": 0, "resources": {sys.argv[2]: 0.1}})
def version():
    return zmesh.__version__

print(serve.run(version.bind(), name=sys.argv[1], route_prefix=None).remote().result())
"""


@pytest.mark.parametrize(("commit", "version"), SHARE_A_MESH.items())
def test_a_controller_starts_the_controller_on_a_host_of_another_release(commit, version, tmp_path):
    released = extract_release(commit, tmp_path)
    with temporary_host() as host:
        host.up(released, "old", "--resources", '{"old": 1}')
        host.up(CURRENT, "new", "--join", "old", "--resources", '{"new": 1}')
        for release, node, other in (CURRENT, "new", "old"), (released, "old", "new"):
            process = host.python(release, "-c", PROGRAM, node, other)
            assert process.returncode == 0, process.stderr
            assert process.stdout.strip() == (version if other == "old" else zmesh.__version__)
