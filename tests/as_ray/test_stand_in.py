"""`zmesh as-ray` and `zmesh.as_ray.enable()` make `import ray` give zmesh, wherever the program's code runs."""

import configparser
import importlib.metadata
import os
import sys
from pathlib import Path

import pytest

import zmesh
from tests.as_ray.programs import ZMESH, run, run_as_ray
from tests.ports import free_ports
from zmesh._runtime.program import ray_mode

pytestmark = pytest.mark.slow

WHICH = "import ray; print(ray.__version__)"


@pytest.fixture
def with_ray(tmp_path):
    """Return variables under which another package `ray` is installed."""
    (tmp_path / "installed/ray").mkdir(parents=True)
    (tmp_path / "installed/ray/__init__.py").write_text("__version__ = 'installed'")
    return os.environ | {"PYTHONPATH": str(tmp_path / "installed")}


def test_it_hides_an_installed_ray_from_one_program_its_workers_and_its_jobs(tmp_path, with_ray):
    program = f"""
import subprocess, sys, zmesh
if sys.argv[1:]:
    zmesh.as_ray.enable()

def versions():
    import ray
    return ray.__version__, subprocess.check_output([sys.executable, "-c", {WHICH!r}], text=True).strip()

class Actor:
    def versions(self):
        return versions()

zmesh.init("shared")
actor = zmesh.remote(Actor).options(name="kept", lifetime="detached").remote()
nested = zmesh.remote(lambda: zmesh.get(zmesh.remote(versions).remote()))
found = [versions(), *zmesh.get([nested.remote(), actor.versions.remote()])]
zmesh.kill(actor)
print(*{{version for pair in found for version in pair}})
"""
    options = {"env": with_ray | {"ZMESH_NODE": "shared"}, "cwd": tmp_path}
    run(*ZMESH, "up", "--name", "shared", "--port", str(free_ports()), **options)
    try:
        assert run(*ZMESH, "as-ray", sys.executable, "-c", program, **options).stdout == "2.55.1\n"
        assert run(sys.executable, "-c", program, "enable", **options).stdout == "2.55.1\n"
        assert run(sys.executable, "-c", program, **options).stdout == "installed\n"
        assert run(*ZMESH, "as-ray", *ZMESH, "run", "--", sys.executable, "-c", WHICH, **options).stdout == "2.55.1\n"
        assert run(*ZMESH, "run", "--", sys.executable, "-c", WHICH, **options).stdout == "installed\n"
    finally:
        run(*ZMESH, "down", "--name", "shared", check=False, **options)


def test_a_worker_on_another_host_uses_its_own_stand_in():
    program = """
import zmesh
from zmesh._runtime.program.files import ProgramFiles, program_context
zmesh.as_ray.enable()
place = program_context() | {"files": "another host", "sys_path": ["/elsewhere/zmesh/as_ray/site"]}
import os, sys
del sys.path[0], os.environ["PYTHONPATH"]
ProgramFiles().take_over(place)
import ray
print(ray.get is zmesh.get, os.environ["PYTHONPATH"])
"""
    assert run(sys.executable, "-c", program).stdout.split() == ["True", ray_mode.STAND_IN]


def test_a_job_from_another_host_uses_the_stand_in_of_this_one():
    assert ray_mode.python_path_here("/there/zmesh/as_ray/site:/b") == f"{ray_mode.STAND_IN}:/b"
    assert ray_mode.python_path_here("/b") == "/b"


def test_it_is_refused_after_ray_was_imported(with_ray):
    done = run(sys.executable, "-c", "import ray, zmesh; zmesh.as_ray.enable()", env=with_ray, check=False)
    assert "ImportError: Ray is already imported" in done.stderr


def test_rays_extras_install_what_zmesh_needs_in_their_place():
    setup = configparser.ConfigParser()
    setup.read(Path(zmesh.__file__).parents[1] / "setup.cfg")
    (ray,) = importlib.metadata.distributions(path=[ray_mode.STAND_IN])
    for theirs, ours in {"data": "data", "rllib": "rl", "serve": "serve", "train": "tune", "tune": "tune"}.items():
        needed = {f'{one}; extra == "{theirs}"' for one in setup["options.extras_require"][ours].split()}
        assert needed <= set(ray.requires)


def test_pip_considers_ray_installed():
    pip = (sys.executable, "-m", "pip", "install", "--no-index", "--dry-run", "ray[default]>=2.43,<2.59")
    assert "already satisfied: ray" in run(*ZMESH, "as-ray", *pip).stdout


def test_the_version_can_be_chosen_for_pip_the_program_and_its_workers(tmp_path):
    env = os.environ | {"ZMESH_RAY_VERSION": "2.57.0"}
    pip = (sys.executable, "-m", "pip", "install", "--no-index", "--dry-run", "ray[default]==2.57.0")
    assert "already satisfied: ray" in run(*ZMESH, "as-ray", *pip, env=env).stdout
    program = """
        import importlib.metadata, ray
        versions = lambda: (ray.__version__, importlib.metadata.version("ray"))
        print(*versions(), *ray.get(ray.remote(versions).remote()))
    """
    assert run_as_ray(tmp_path, program, env=env).stdout.split() == ["2.57.0"] * 4
    assert (
        "must be a version"
        in run(*ZMESH, "as-ray", "true", env=env | {"ZMESH_RAY_VERSION": "../2"}, check=False).stderr
    )


def test_a_directory_named_zmesh_does_not_hide_it(tmp_path):
    (tmp_path / "zmesh").mkdir()
    (tmp_path / "program.py").write_text(WHICH)
    assert run(*ZMESH, "as-ray", sys.executable, tmp_path / "program.py").stdout == "2.55.1\n"


def test_the_exit_code_is_that_of_the_command():
    assert run(*ZMESH, "as-ray", "sh", "-c", "exit 3", check=False).returncode == 3
    missing = run(*ZMESH, "as-ray", "missing.py", check=False)
    assert missing.returncode == 127
    assert "zmesh as-ray python missing.py" in missing.stderr


def test_every_name_in_the_table_exists(tmp_path):
    program = """
        import importlib
        from zmesh.as_ray._table import ATTRIBUTES, MODULES, NAMES

        for name in {*ATTRIBUTES, *MODULES, *NAMES} - {"ray.air.integrations.keras"}:  # that needs Keras
            module = importlib.import_module(name)
            for attribute in NAMES.get(name, ()):
                getattr(module, attribute)
    """
    run_as_ray(tmp_path, program)


def test_an_absent_name_says_what_to_use_instead(tmp_path):
    program = """
        import importlib.util
        import ray

        for statement in ("ray.workflow", "import ray.workflow.api", "from ray import workflow"):
            try:
                exec(statement)
            except (AttributeError, ImportError) as error:
                assert "zmesh is standing in" in str(error) and "memo=" in str(error), error
                print(isinstance(error, ImportError))
        assert importlib.util.find_spec("ray.workflow") is None
        assert importlib.util.find_spec("ray") and importlib.util.find_spec("ray.util.queue")
    """
    assert run_as_ray(tmp_path, program).stdout.split() == ["False", "True", "True"]


def test_dask_runs_on_the_mesh_until_that_is_disabled(tmp_path):
    program = """
        import os, dask, ray
        from ray.util.dask import disable_dask_on_ray, enable_dask_on_ray

        ray.init(num_cpus=1)
        for switch in (enable_dask_on_ray, disable_dask_on_ray):
            switch()
            print(dask.delayed(os.getpid)().compute() == os.getpid())
    """
    assert run_as_ray(tmp_path, program).stdout.split() == ["False", "True"]


def test_programs_use_private_names_and_leave_zmesh_unchanged(tmp_path):
    program = """
        import queue
        import ray, ray.util.placement_group, zmesh
        from ray.util.placement_group import PlacementGroup

        assert ray.util.placement_group is zmesh.util.placement_group
        ray.util.ActorPool = None
        assert zmesh.util.ActorPool is not None
        assert ray._private.worker.global_worker.mode is None
        ray.init(num_cpus=1, _redis_password="x", _memory=10**9, include_dashboard=True, object_store_memory=None)
        assert ray.cluster_resources()["memory"] == 10**9 and ray.state.nodes()[0]["alive"]
        assert ray.get_runtime_context().worker.mode == ray.SCRIPT_MODE
        mode = ray.remote(lambda: ray.get_runtime_context().worker.mode)
        results = queue.Queue()
        mode._remote(num_cpus=0)._on_completed(results.put)
        assert results.get() == ray.WORKER_MODE
        assert ray.get(ray.remote(dict)._remote(kwargs={"a": 1}).get._remote(["a"])) == 1
        ray.remote(lambda: 1 / 0).remote()._on_completed(results.put)
        assert isinstance(results.get(), ZeroDivisionError)

        def where():
            return ray.get_runtime_context().get_task_function_name()

        class Places:
            def __init__(self):
                self.first = where()

            def both(self):
                return self.first, where()

        assert where() is None and ray.get(ray.remote(name="other")(where).remote()) == "__main__.where"
        places = ray.remote(Places).remote()
        assert ray.get(places.both.remote()) == ("__main__.Places.__init__", "__main__.Places.both")
    """
    run_as_ray(tmp_path, program)
