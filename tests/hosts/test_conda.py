"""`zmesh up --hosts --install` from a real conda-forge environment. Its packages are downloaded first."""

import json
import os
import shutil
import subprocess
import sys

import pytest

from tests.hosts.lab import HOME
from tests.hosts.test_install import make_lab  # noqa: F401

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("micromamba"), reason="there is no micromamba")]

ACTIVATE = (
    "export PATH=~/env/bin:$PATH CONDA_PREFIX=~/env UDUNITS2_XML_PATH=~/env/units.xml ZMESH_NODE=a:27700; cd ~/work"
)
MAIN = """
import os, shutil, zmesh

@zmesh.remote
def paths():
    import six
    return [six.__file__, shutil.which("udunits2"), os.environ.get("UDUNITS2_XML_PATH")]

pin = zmesh.util.scheduling_strategies.NodeAffinitySchedulingStrategy
(node,) = [node["NodeID"] for node in zmesh.nodes() if node["NodeManagerHostname"] == "a"]
print(*zmesh.get(paths.options(scheduling_strategy=pin(node, soft=False)).remote()))
"""


def mirror(lab, folder):
    """Put the packages on the lab's index, and return their explicit list."""
    variables = os.environ | {"MAMBA_ROOT_PREFIX": str(folder), "CONDA_PKGS_DIRS": str(folder / "pkgs")}
    wanted = [f"python=3.{sys.version_info.minor}", "pip", "six", "udunits2"]
    create = ["micromamba", "create", "-qy", "--no-pyc", "-p", folder / "env", "-c", "conda-forge", *wanted]
    subprocess.run(create, env=variables, check=True)
    lines = ["@EXPLICIT"]
    for record in map(json.loads, (path.read_text() for path in folder.glob("env/conda-meta/*.json"))):
        shutil.copy(next((folder / "pkgs").rglob(record["fn"])), lab.published(f"conda/{record['subdir']}"))
        url = f"http://{lab.hosts.address(0)}:8000/conda/{record['subdir']}/{record['fn']}#{record['md5']}"
        lines.insert(1 if record["name"] == "python" else len(lines), url)
    return "\n".join(lines)


def test_a_host_with_micromamba_gets_the_environment_and_another_is_told_what_it_lacks(make_lab, tmp_path):  # noqa: F811
    lab = make_lab(2)
    lab.path("laptop", "/tmp/explicit.txt").write_text(mirror(lab, tmp_path))
    for machine in ("laptop", "a"):
        shutil.copy(shutil.which("micromamba"), lab.path(machine, "/tmp/bin"))
    for directory in filter(os.path.isdir, ("/usr/local/bin", "/opt/conda")):  # in the mount namespace of b
        lab.hosts.run(2, ["mount", "-t", "tmpfs", "empty", directory]).check_returncode()
    lab.run(
        "micromamba create -qy --no-pyc -p ~/env -f /tmp/explicit.txt; ~/env/bin/pip install -q '.[lab]'; mkdir ~/work"
    )
    outdated = lab.path("a", f"{HOME}/env/lib/python3.{sys.version_info.minor}/site-packages")
    outdated.mkdir(parents=True)
    (outdated / "six.py").touch()

    output = lab.run(f"{ACTIVATE}; zmesh up --hosts a,b --install")
    assert "a: it lacks" not in output
    assert "six, " in output.splitlines()[-3], output
    assert "udunits2. Install micromamba" in output.splitlines()[-3]
    doctor = lab.run(f"{ACTIVATE}; zmesh doctor || true")
    assert "b lacks" in doctor
    assert "a lacks" not in doctor

    lab.path("laptop", f"{HOME}/work/main.py").write_text(MAIN)
    in_task = lab.run(f"{ACTIVATE}; zmesh down --hosts b; python main.py").splitlines()[-1].split()
    in_job = lab.run(f"{ACTIVATE}; zmesh run -- printenv UDUNITS2_XML_PATH").splitlines()[-1]
    assert [path.startswith(f"{HOME}/.local/share/zmesh/a/") for path in (*in_task, in_job)] == [True] * 4, in_task
