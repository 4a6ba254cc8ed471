"""Parsing of config files: no setting may be lost silently, and their size and depth are limited."""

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
def test_yaml_alias_expansion_is_limited(tmp_path, form):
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


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("serve.yaml", "http_options: {token: a}\nhttp_options: {port: 1}"),
        ("serve.yaml", "applications: [a]\napplications: [b]"),
        ("serve.yaml", "applications: [{route_prefix: null, route_prefix: /}]"),
        ("serve.json", '{"http_options": {"token": "a"}, "http_options": {}}'),
    ],
)
def test_a_duplicate_key_cannot_drop_a_setting(tmp_path, name, text):
    (tmp_path / name).write_text(text)
    with pytest.raises(ConfigError, match="duplicate key"):
        parse_file(str(tmp_path / name))


def test_a_key_may_override_a_merge(tmp_path):
    path = tmp_path / "serve.yaml"
    path.write_text("[&base {token: a}, {<<: *base, token: b}]")
    assert parse_file(str(path)) == [{"token": "a"}, {"token": "b"}]


@pytest.mark.parametrize("rest", [": *hunter2", ": !hunter2", ": !hunter2!x", ":hunter2", "=hunter2"])
def test_an_error_does_not_reveal_a_mistyped_token(tmp_path, rest):
    path = tmp_path / "serve.yaml"
    path.write_text(f"http_options: {{token{rest} }}")
    with pytest.raises(ConfigError, match=r"quote values|no option 'token.\*\*\*'") as caught:
        serve.start(http_options=parse_file(str(path))["http_options"])
    assert "hunter2" not in str(caught.value).replace(str(path), "")


def test_a_trailing_newline_is_stripped_from_the_token():
    assert serve.HTTPOptions(token="secret\r\n").token == "secret"
    with pytest.raises(ConfigError, match="non-empty"):
        serve.HTTPOptions(token="\n")
