"""Config files whose settings could be lost, or that are too large to handle."""

import pytest

from zmesh import serve
from zmesh.exceptions import ConfigError
from zmesh.serve import schema
from zmesh_cli.serve_config import parse_file

yaml = pytest.importorskip("yaml")

app = serve.deployment(lambda request: 1, name="Model").bind()
APPLICATION = {"import_path": f"{__name__}:app"}


def options_of(*applications):
    _, targets = schema.read({"applications": [APPLICATION | application for application in applications]})
    return [target.target.deployment._options for target in targets]


def test_the_environment_of_a_deployment_is_merged_with_that_of_its_application():
    own = {"env_vars": {"B": "own"}, "uv": ["own"]}
    shared = {"env_vars": {"A": "shared", "B": "shared"}, "pip": ["shared"], "excludes": ["x"]}
    (options,) = options_of(
        {"runtime_env": shared, "deployments": [{"name": "Model", "ray_actor_options": {"runtime_env": own}}]}
    )
    assert options.ray_actor_options["runtime_env"] == {
        "env_vars": {"A": "shared", "B": "own"},
        "uv": ["own"],
        "excludes": ["x"],
    }


def test_applications_with_one_import_path_keep_their_own_options():
    applications = [{"deployments": [{"name": "Model", "num_replicas": count}]} for count in (2, 3)]
    assert [options.num_replicas for options in options_of(*applications)] == [2, 3]


def test_incomplete_authentication_settings_are_rejected():
    with pytest.raises(ConfigError, match="`token:` has no value"):
        schema.read({"applications": [APPLICATION], "http_options": yaml.safe_load("token:")})
    with pytest.raises(ConfigError, match="ssl_ca_certs requires ssl_certfile"):
        serve.HTTPOptions(ssl_ca_certs="ca.pem")


def aliases(levels, form):
    lines = [f"a{level + 1}: &a{level + 1} " + form % ", ".join([f"*a{level}"] * 9) for level in range(levels)]
    return "\n".join(["a0: &a0 {key: value}", *lines])


@pytest.mark.parametrize("form", ["[%s]", "{<<: [%s]}"])
def test_aliases_are_limited(tmp_path, form):
    path = tmp_path / "config.yaml"
    path.write_text(aliases(3, form))
    assert parse_file(str(path)) == yaml.safe_load(path.read_text())
    for text in (aliases(10, form), "&itself " + form % "*itself"):
        path.write_text(text)
        with pytest.raises(ConfigError, match="expand to more than"):
            parse_file(str(path))


@pytest.mark.parametrize("name", ["config.yaml", "config.json"])
def test_nesting_is_limited(tmp_path, name):
    path = tmp_path / name
    path.write_text("[" * 100 + "]" * 100)
    assert parse_file(str(path))
    for depth in (101, 5000):
        path.write_text("[" * depth + "]" * depth)
        with pytest.raises(ConfigError, match="nested more than 100 levels"):
            parse_file(str(path))
