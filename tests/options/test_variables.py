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
    settings = dict.fromkeys(names, "text") | {"URL": "ssh://ann@example.org:8443/a:b@c"}
    machine = {"HOME": "/h", "CUDA_VISIBLE_DEVICES": "0", "CONDA_PREFIX": "/c", "GDAL_DATA": "/c/share", "no_proxy": ""}
    assert portable(settings | machine) == settings


@pytest.mark.parametrize(
    ("text", "is_sent"),
    [
        *((text, True) for text in ["ENV=prod", "PRIMARY_KEY=id", "EOS_TOKEN=</s>", "USE_AUTH=1", "MAX_TOKENS=4096"]),
        *(
            (f"{name}=dummy", False)
            for name in ["NGROK_AUTHTOKEN", "SSHPASS", "DB_PW", "HF_TOKEN_WRITE", "OPENAI_KEY_2"]
        ),
        *(
            (text, False)
            for text in ["ENV=/home/me/.shrc", "HF_HUB_CACHE=/hf", "A=https://dummy@host/x", "A=Uid=a;Pwd=b"]
        ),
        ("HEADERS=Authorization=Bearer dummy", False),
    ],
)
def test_settings_are_told_from_credentials_and_paths_of_the_machine(text, is_sent):
    name, _, value = text.partition("=")
    assert (name in portable({name: value})) == is_sent
