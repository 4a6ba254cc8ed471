"""Whether a replica serves a module's own ASGI app or a copy, and how it prepares the app.

Importing the module a second time stands in for the replica's process.
"""

import asyncio
import importlib
import sys

import pytest

from tests.serve.in_process_server import fetch, serving
from zmesh import serve
from zmesh._api import internal
from zmesh.exceptions import ConfigError
from zmesh.serve._module_apps import pack
from zmesh.serve._server.route_annotations import check_annotations
from zmesh.serve.deployment import INGRESS, deployment_of, plan_of
from zmesh.serve.exceptions import BackPressureError

fastapi = pytest.importorskip("fastapi", reason="in the extra `libraries`")

SOURCE = """
import threading
from fastapi import Depends, FastAPI
from fastapi.middleware.gzip import GZipMiddleware
from zmesh import serve

class Keys:
    def __init__(self):
        self.valid = {"a", "b", "c"}
    def __call__(self):
        pass

app, keys = FastAPI(), Keys()
app.state.limit = 1

@app.get("/", dependencies=[Depends(keys)])
def revoke():
    keys.valid.clear()
"""
LOCK = "app.state.lock = threading.Lock()\n"
CLASS = "@serve.deployment\n@serve.ingress(app)\nclass Api:\n    pass\n"
GUARDS = {
    "middleware": lambda shop: shop.app.add_middleware(shop.GZipMiddleware),
    "override": lambda shop: shop.app.dependency_overrides.update({shop.keys: shop.revoke}),
}
VALUES = {
    "state": lambda shop: setattr(shop.app.state, "limit", 2),
    "dependency": lambda shop: shop.keys.valid.add("d"),
    "route": lambda shop: shop.app.get("/more")(shop.revoke),
    "attribute": lambda shop: setattr(shop.app, "debug", True),
}


@pytest.fixture
def served(tmp_path, monkeypatch):
    """Return a function that deploys the module after a change, and returns the replica's app and module."""
    monkeypatch.syspath_prepend(tmp_path)

    def serve_module(
        source, change=lambda shop: None, target=lambda shop: getattr(shop, "Api", shop.app), use=id, **options
    ):
        (tmp_path / "module_shop.py").write_text(source)
        change(shop := importlib.import_module("module_shop"))
        blob, *_ = pack(plan_of(deployment_of(target(shop), options).bind(), "shop")[0])
        del sys.modules["module_shop"]
        loaded, _, _ = internal.deserialize(blob)
        use(loaded)
        return getattr(loaded, INGRESS, loaded), importlib.import_module("module_shop")

    yield serve_module
    sys.modules.pop("module_shop", None)


@pytest.mark.parametrize("more", ["", LOCK, CLASS])
@pytest.mark.parametrize("has_ingress", [False, True])
def test_an_unchanged_app_is_imported_rather_than_copied(served, caplog, more, has_ingress):
    options = {"target": lambda shop: serve.ingress(shop.app)()} if has_ingress else {}
    app, shop = served(SOURCE + more, **options)
    assert app is shop.app
    assert not caplog.text


@pytest.mark.parametrize("more", ["", LOCK, CLASS])
@pytest.mark.parametrize("change", [*GUARDS, *VALUES])
@pytest.mark.parametrize("options", [{}, {"ray_actor_options": {"runtime_env": {"env_vars": {"A": "1"}}}}])
def test_a_change_that_replicas_would_lack_is_an_error(served, more, change, options):
    with pytest.raises(ConfigError, match=rf"module_shop\.app, (which then lacks|and) (the |a )?{change}"):
        served(SOURCE + more, (GUARDS | VALUES)[change], **options)


def test_a_key_that_only_the_program_has_is_an_error(served):
    source = SOURCE + "import os\napp.state.key = os.environ.get('SHOP_KEY')\n" + CLASS
    with pytest.raises(ConfigError, match=r"state\.key then differs"):
        served(source, lambda shop: setattr(shop.app.state, "key", "secret"))


@pytest.mark.parametrize("more", ["", LOCK, CLASS])
def test_a_state_that_each_import_computes_is_an_error_since_it_looks_like_a_change(served, more):
    with pytest.raises(ConfigError, match=r"state\.host then differs.*lifespan"):
        served(SOURCE + "import os\napp.state.host = os.urandom(8)\n" + more)


def test_a_guard_in_an_object_of_the_state_is_not_dropped(served):
    source = SOURCE + "import types\napp.state.settings = types.SimpleNamespace(requires_key=False)\n" + CLASS
    with pytest.raises(ConfigError, match=r"state\.settings then differs"):
        served(source, lambda shop: setattr(shop.app.state.settings, "requires_key", True))


def test_an_app_that_the_driver_has_wrapped_is_copied_unless_the_module_uses_its_parts(served):
    def wrapped(shop):
        return shop.GZipMiddleware(shop.app)

    wrapper, shop = served(SOURCE.replace("keys.valid.clear()", "pass"), target=wrapped)
    assert wrapper.app is not shop.app
    del sys.modules["module_shop"]
    with pytest.raises(ConfigError, match=r"would not see what functions change in module_shop\.keys"):
        served(SOURCE, target=wrapped)


@pytest.mark.parametrize("where", ["override", "attribute", "closure"])
def test_annotations_are_checked_in_overrides_and_wrapped_apps(where):
    def guarded(user: "Missing" = None):  # noqa: F821
        pass

    class Wrapper:
        def __init__(self, inner):
            self.apps = {"inner": inner}

    app = fastapi.FastAPI()
    if where == "override":
        app.dependency_overrides[print] = guarded
    else:
        app.get("/")(guarded)
    with pytest.raises(ConfigError, match="parameter 'user'"):
        check_annotations({"override": app, "attribute": Wrapper(app), "closure": lambda: app}[where])


def status_of(folder, app, head="GET / HTTP/1.1", **http):
    async def run():
        async with serving(folder, app, **http) as connect:
            return [(await fetch(await connect(), head)).status for _ in range(2)][-1]

    return asyncio.run(run())


@pytest.mark.parametrize(("handled", "expected"), [(None, 503), (500, 503), (429, 429)])
def test_a_full_queue_gives_503_unless_the_app_handles_it(tmp_path, handled, expected):
    app, inner = fastapi.FastAPI(), fastapi.FastAPI()
    app.mount("/", inner)
    if handled:
        inner.exception_handler(Exception)(lambda request, error: fastapi.Response(status_code=handled))

    @inner.get("/")
    def busy():
        raise BackPressureError("busy")

    assert status_of(tmp_path, app) == expected


def test_a_router_can_be_the_ingress(tmp_path):
    router = fastapi.APIRouter()

    @serve.ingress(router)
    class Api:
        @router.get("/")
        def index(self):
            return "ok"

    assert status_of(tmp_path, Api) == 200


@pytest.mark.parametrize(("proxies", "warnings"), [(None, 1), ([], 0), ("127.0.0.1", 0)])
@pytest.mark.expects_warnings("serve.untrusted_proxy")
def test_headers_from_an_untrusted_local_proxy_get_one_warning(tmp_path, caplog, proxies, warnings):
    status_of(tmp_path, lambda: "ok", "GET / HTTP/1.1\r\nx-forwarded-for: 192.0.2.1", forwarded_allow_ips=proxies)
    assert caplog.text.count("forwarded_allow_ips") == warnings


@pytest.mark.expects_warnings("serve.websocket_slots")
def test_a_request_that_waits_behind_websockets_gets_a_warning(tmp_path, caplog, monkeypatch):
    from websockets.asyncio.client import connect as open_websocket

    monkeypatch.setattr("zmesh.serve._server.request_queue.WEBSOCKET_WAIT_S", 0)
    app = fastapi.FastAPI()

    @app.websocket("/")
    async def wait(socket: fastapi.WebSocket):
        await socket.accept()
        await socket.receive()

    async def run():
        async with serving(tmp_path, app) as connect:
            url = "ws://{}:{}/".format(*connect.address)
            async with open_websocket(url, proxy=None), open_websocket(url, proxy=None), asyncio.timeout(60):
                assert "WebSockets hold" not in caplog.text
                third = asyncio.ensure_future(open_websocket(url, proxy=None))
                while "WebSockets hold all 2 slots" not in caplog.text:
                    await asyncio.sleep(0.01)
            await (await third).close()

    asyncio.run(run())


def test_the_constructor_of_a_script_fills_the_imported_app(served):
    def target(shop):
        app = shop.app

        @serve.ingress(app)
        class Api:
            def __init__(self):
                app.state.model = 7

        return Api

    _, shop = served(SOURCE, target=target, use=lambda cls: cls())
    assert shop.app.state.model == 7
