"""The dashboard's responses for meshes of all sizes, and for invalid requests."""

import inspect
import json
import pathlib
from typing import Any

import pytest

from tests.web.asgi_client import TOKEN, request
from tests.web.simulated import SCENES, Simulated
from zmesh._dashboard import assets, metrics, report, server
from zmesh._dashboard.guard import Application
from zmesh.exceptions import ConfigError, NodeDiedError
from zmesh.watch.watch import Watch

pytestmark = pytest.mark.slow  # its packages are in the extra `libraries`, too, which CI installs for slow tests
pytest.importorskip("starlette", reason="in the extra `watch`")

STATIC = pathlib.Path(assets.__file__).with_name("static")


def dashboard(source: Any) -> Application:
    return server.application(source, token=TOKEN, port=1)


def get_json(application: Application, path: str, status: int = 200) -> Any:
    actual, headers, body = request(application, f"{path}{'&' if '?' in path else '?'}token={TOKEN}")
    assert actual == status, body
    assert headers[b"content-type"] == b"application/json"
    return json.loads(body)


@pytest.mark.parametrize("scene", SCENES)
def test_every_endpoint_responds(scene: str) -> None:
    mesh = dashboard(Simulated(scene))
    now = get_json(mesh, "/api/v1/now")
    assert sum(part["seconds"] for part in now["spent"]["parts"]) == pytest.approx(now["spent"]["core_s"])
    for path in (
        "tasks?state=FAILED&limit=7",
        "failures",
        "hosts",
        "objects?limit=3",
        "logs?tail=9",
        "jobs",
        "timeline",
    ):
        assert get_json(mesh, f"/api/v1/{path}")


def test_error_for_an_invalid_request_lists_the_valid_choices() -> None:
    mesh = dashboard(Simulated("ten"))
    assert "must be a number" in get_json(mesh, "/api/v1/tasks?limit=many", 400)["error"]
    assert "it takes state, function" in get_json(mesh, "/api/v1/tasks?colour=red", 400)["error"]
    assert "use one of now, tasks" in get_json(mesh, "/api/v1/close", 404)["error"]
    for path in ("/static/../server.py", "/static/%2e%2e/server.py", "/static/", "/static//etc/passwd", "/nothing"):
        assert request(mesh, f"{path}?token={TOKEN}").status == 404


def test_mesh_errors_are_returned_as_json_messages() -> None:
    class Broken(Simulated):
        def jobs(self) -> Any:
            raise ConfigError("limit must be at least 1, not -1")

        def hosts(self) -> Any:
            raise NodeDiedError("node 'default' was killed")

    mesh = dashboard(Broken("ten"))
    assert get_json(mesh, "/api/v1/jobs", 400) == {"error": "limit must be at least 1, not -1"}
    assert get_json(mesh, "/api/v1/hosts", 503) == {"error": "node 'default' was killed"}


def test_prometheus_reads_the_metrics() -> None:
    from prometheus_client.parser import text_string_to_metric_families

    status, headers, body = request(dashboard(Simulated("hostile")), "/metrics", authorization=f"Bearer {TOKEN}")
    assert status == 200
    assert headers[b"content-type"].startswith(b"text/plain")
    families = {family.name: family for family in text_string_to_metric_families(body.decode())}
    samples = families["zmesh_tasks"].samples
    assert {sample.labels["outcome"] for sample in samples} == {"succeeded", "failed"}
    assert any("<img" in sample.labels["function"] for sample in samples)
    assert "process_resident_memory_bytes" in families


def test_prometheus_finds_a_target_for_each_node() -> None:
    rows = Simulated("failures").hosts()["rows"]
    rows[0]["state"] = "dead"
    (first, *_) = targets = metrics.targets(rows, "mesh.example:443", "https")
    assert len(targets) == len(rows) - 1
    assert first["targets"] == ["mesh.example:443"]
    assert first["labels"] == {"instance": "node-b", "__param_node": "node-b", "__scheme__": "https"}


def test_report_omits_tasks_that_expire_while_it_is_rendered() -> None:
    class Forgetful(Simulated):
        def logs(self, **filters: Any) -> dict[str, Any]:
            if filters.get("task"):
                raise ConfigError("no such task")
            return super().logs(**filters)

    assert '"details"' in report.render(Forgetful("failures"))


def test_report_escapes_strings_from_tasks() -> None:
    text = report.render(Simulated("hostile"))
    assert text.count("<script") == 3
    assert text.count("</script>") == 3
    assert "http://" not in text.replace("http://www.w3.org/2000/svg", "")


def test_page_source_has_no_html_injection_sinks_or_external_urls() -> None:
    own = [path for path in STATIC.glob("*") if path.suffix in (".mjs", ".css", ".html")]
    assert own
    for path in own:
        text = path.read_text().replace("http://www.w3.org/2000/svg", "")
        for word in (
            "innerHTML",
            "outerHTML",
            "insertAdjacent",
            "document.write",
            "eval(",
            "http://",
            "https://",
            "style=",
        ):
            assert word not in text or (word == "style=" and path.suffix == ".mjs"), f"{path.name}: {word}"


def test_missing_and_malformed_parameters_are_errors_of_the_client():
    mesh = dashboard(Simulated("ten"))
    assert get_json(mesh, "/api/v1/stack", 400)["error"].endswith("required parameters: node, pid")
    assert get_json(mesh, "/api/v1/stack?node=a", 400)["error"].endswith("required parameters: pid")
    assert get_json(mesh, "/api/v1/task", 400)["error"].endswith("required parameters: task_id")
    for path in ("timeline?last_s=nan", "logs?since_s=inf", f"tasks?limit={10**30}"):
        assert "must be a number" in get_json(mesh, f"/api/v1/{path}", 400)["error"]
    assert request(mesh, "/?token=%ff").status == 401
    assert request(mesh, "/", host="[").status == 421


def test_the_required_parameters_are_those_of_the_source():
    for name in server._PARAMETERS:
        _, *parameters = inspect.signature(getattr(Watch, name)).parameters.values()
        assert server._REQUIRED.get(name, ()) == tuple(
            parameter.name for parameter in parameters if parameter.default is parameter.empty
        )
