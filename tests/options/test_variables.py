"""Which environment variables are sent to other hosts."""

import pytest

from zmesh._options.variables import credentials, portable


@pytest.mark.parametrize(
    "name",
    ["AWS_SECRET_ACCESS_KEY", "AWS_ACCESS_KEY_ID", "OPENAI_API_KEY", "STRIPE_KEY", "HF_TOKEN", "PGPASSWORD", "db_pass"],
)
def test_a_credential_is_sent_only_if_it_is_named(name):
    assert (portable({name: "x"}), credentials({name: "x"})) == ({}, [name])
    named = {name: "x", "ZMESH_SEND_ENV": f"OTHER,{name}"}
    assert (portable(named), credentials(named)) == (named, [])


@pytest.mark.parametrize("value", ["postgres://ann:pw@db/x", "redis://:pw@db", "host=db password=pw"])
def test_a_value_with_a_password_is_a_credential(value):
    assert credentials({"SERVER": value}) == ["SERVER"]


def test_settings_are_sent_and_the_variables_of_the_machine_are_not():
    names = ["MAX_TOKENS", "TOKENIZERS_PARALLELISM", "SORT_KEY", "DATA_PATH", "PASSES", "AUTHOR", "LANG", "AWS_REGION"]
    settings = dict.fromkeys(names, "1") | {"URL": "https://ann@example.org:8443/a:b@c"}
    machine = {"HOME": "/h", "CUDA_VISIBLE_DEVICES": "0", "CONDA_PREFIX": "/c", "GDAL_DATA": "/c/share", "no_proxy": ""}
    assert portable(settings | machine) == settings
