"""Conversions between applications and their descriptions in config files."""

import pathlib
from types import SimpleNamespace
from typing import Any

import pytest

from zmesh import serve
from zmesh.exceptions import ConfigError
from zmesh.serve import schema


def test_a_config_file_overrides_the_options_of_an_imported_application(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "bakery.py").write_text(
        "from zmesh import serve\n"
        "@serve.deployment\nclass Oven:\n    def __init__(self, heat=1): self.heat = heat\n"
        "@serve.deployment\nclass Shop:\n    def __init__(self, oven): self.oven = oven\n"
        "app = Shop.bind(Oven.bind())\n"
        "def build(args: dict): return Oven.bind(int(args['heat']))\n"
        "class Heat:\n    def __init__(self, heat): self.heat = int(heat)\n"  # a minimal stand-in for a pydantic model
        "    @classmethod\n    def model_validate(cls, given): return cls(**given)\n"
        "def warm(arguments: Heat): return Oven.bind(arguments.heat + 1)\n"
    )
    monkeypatch.syspath_prepend(str(tmp_path))
    config: dict[str, Any] = schema.describe(["bakery:app"])
    assert [deployment["name"] for deployment in config["applications"][0]["deployments"]] == ["Shop", "Oven"]
    config["applications"][0]["deployments"][1]["num_replicas"] = 3
    _, (shop,) = schema.read(config)
    assert shop.target.args[0].deployment._options.num_replicas == 3
    _, (oven,) = schema.read({"applications": [{"import_path": "bakery:build", "args": {"heat": "7"}}]})
    assert oven.target.args == (7,)
    application = {"import_path": "bakery:warm", "args": {"heat": "7"}, "runtime_env": {"env_vars": {"A": "1"}}}
    _, (oven,) = schema.read({"proxy_location": "EveryNode", "applications": [application]})
    assert oven.target.args == (8,), "args are converted to the pydantic model in the builder's annotation"
    assert oven.target.deployment._options.ray_actor_options == {"runtime_env": {"env_vars": {"A": "1"}}}
    table = {
        "default": SimpleNamespace(
            source=oven.target.source, config=(0, ("/", {"Oven": oven.target.deployment._options}))
        )
    }
    assert schema.read(schema.running(table, serve.HTTPOptions()))[1][0].target.args == (8,)
    config["applications"][0]["deployments"].append({"name": "Till"})
    for invalid, text in (
        (config, "has no deployment 'Till'"),
        ({"applications": [{"import_path": "bakery:nothing"}]}, "cannot import 'bakery:nothing'"),
        ({"applications": [{"path": "bakery:app"}]}, "unknown key 'path'"),
        ({"applications": [{"import_path": "bakery:warm", "args": {"heat": "hot"}}]}, "arguments: invalid literal"),
        ([], "must be a mapping"),
    ):
        with pytest.raises(ConfigError, match=text):
            schema.read(invalid)


def test_a_runtime_env_that_inherits_variables_gets_no_warning(caplog):
    options = {"name": "Process", "ray_actor_options": {"runtime_env": {"env_vars": {"B": "2"}}}}
    application = {"import_path": "tests.serve.updated_apps:Process", "runtime_env": {"env_vars": {"A": "1"}}}
    schema.read({"applications": [application | {"deployments": [options]}]})
    assert not caplog.text
