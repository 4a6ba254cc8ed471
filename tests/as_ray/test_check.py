"""`zmesh as-ray --check` finds the names of Ray that are absent or different, without running anything."""

import re

from tests.as_ray.programs import ZMESH, run

SOURCE = """\
import ray as r, raylib, ray.util.queue
from ray import workflow  # absent: ray.workflow
from ray.util.placement_group import (
    PlacementGroup,
    invented,  # absent: ray.util.placement_group.invented
)
from .ray import anything
from ray.exceptions import CrossLanguageError  # absent: ray.exceptions.CrossLanguageError
open("ran", "w")
r.cancel(ref)  # different: ray.cancel
r.get(object_refs=[]), raylib.client, "ray.client"
r.put(1, _owner=actor)  # absent: ray.put(_owner=)
r.init(include_dashboard=True, runtime_env={"conda": "x", "pip": []})  # absent: conda
Actor.options(num_cpus=1, enable_tensor_transport=True)  # absent: enable_tensor_transport
ray.get_runtime_context().gcs_address.split(":")
ray.get_runtime_context().get_resource_ids()  # absent: ray.runtime_context.RuntimeContext.get_resource_ids
ray._private.worker.global_worker.gcs_client.address
ray._private.worker.global_worker.invented  # absent: ray._private.worker.global_worker.invented
ray.patched = True
def trace(ray): return ray.origin
"""


def check(folder, *paths):
    return run(*ZMESH, "as-ray", "--check", *paths, cwd=folder, check=False)


def test_it_lists_exactly_the_marked_names(tmp_path):
    (tmp_path / "env").mkdir()
    for name in ("app.py", "env/library.py", "env/pyvenv.cfg"):
        (tmp_path / name).write_text(SOURCE)
    (tmp_path / "broken.py").write_text("\nprint 1")
    done = check(tmp_path, ".")
    marks = [(number, line.partition("# ")[2]) for number, line in enumerate(SOURCE.splitlines(), 1)]
    expected = [f"./app.py:{number}: {mark}" for number, mark in marks if mark]
    assert re.findall(r"(?m)^(\S+ (?:absent|different): \S+): \S", done.stdout) == expected
    assert all(text in done.stdout for text in ("broken.py:2: unreadable", "memo=", "cannot see"))
    assert done.returncode == 1
    assert not (tmp_path / "ran").exists()


def test_a_difference_passes_and_a_missing_path_does_not(tmp_path):
    (tmp_path / "script").write_text("from ray import cancel")
    assert check(tmp_path, "script").returncode == 0
    assert check(tmp_path, "missing").returncode == 2
