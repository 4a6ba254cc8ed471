"""The private names of other packages that zmesh uses. Those of uvicorn are in tests/serve/test_clients.py."""

import importlib
import io
import pickle
import sys

import pytest

from zmesh._base import pickling
from zmesh._runtime.output import printer
from zmesh.util._private_api import private_api

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("module", "private", "name"),
    [
        ("zmesh.util.dask", "dask._task_spec", "fuse_linear_task_spec"),
        ("zmesh.util.joblib", "joblib._parallel_backends", "FallbackToBackend"),
    ],
)
def test_a_release_without_a_private_name_gets_a_clear_error(monkeypatch, module, private, name):
    theirs = pytest.importorskip(private)
    importlib.import_module(module)
    monkeypatch.delitem(sys.modules, module)
    monkeypatch.delattr(theirs, name)
    with pytest.raises(ImportError, match=rf"does not support {private.partition('.')[0]} \d.*{name}.*pip install"):
        importlib.import_module(module)


def test_a_package_that_is_not_installed_stays_a_missing_module():
    with pytest.raises(ModuleNotFoundError), private_api("no-such-package", "1.0"):
        importlib.import_module("no_such_package")


def test_joblib_keeps_the_options_of_its_backend():
    assert "context" in pytest.importorskip("joblib").Parallel()._backend_kwargs


def test_fsspec_strips_the_protocol():
    assert pytest.importorskip("fsspec").filesystem("memory")._strip_protocol("memory://a/b") == "/a/b"


def test_open_bars_of_tqdm_are_noticed():
    tqdm = pytest.importorskip("tqdm").tqdm
    with tqdm(total=1, file=io.StringIO()):
        assert printer._tqdm_with_bars() is tqdm


def test_stable_baselines_keeps_seeds_and_options_for_the_next_reset():
    vectors = pytest.importorskip("stable_baselines3.common.vec_env")
    envs = vectors.DummyVecEnv([lambda: importlib.import_module("gymnasium").make("CartPole-v1")])
    envs.seed(3)
    envs.set_options({"low": 0.0})
    assert (envs._seeds, envs._options) == ([3], [{"low": 0.0}])
    envs._reset_seeds()
    envs._reset_options()
    assert (envs._seeds, envs._options) == ([None], [{}])


def test_the_state_and_routers_of_a_fastapi_app_can_be_pickled():
    fastapi = pytest.importorskip("fastapi")
    app, router = fastapi.FastAPI(), fastapi.APIRouter()
    router.get("/item", name="item")(lambda: 1)
    app.include_router(router, prefix="/shop")
    app.state.number = 7
    importlib.import_module("zmesh.serve.deployment")._register_app_reducers()
    copy = pickle.loads(pickling.cloud_dumps(app))
    assert (copy.state.number, copy.url_path_for("item")) == (7, "/shop/item")
    del vars(app.state)["_state"]
    with pytest.raises(ImportError, match="does not support starlette"):
        pickling.cloud_dumps(app)
