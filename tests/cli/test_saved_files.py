"""Commands read their input files correctly with any byte order mark and line endings."""

import gzip
import os
import subprocess
import sys

import pytest
from click.testing import CliRunner

from tests.saved_as import WAYS, saved_in_every_way, saved_in_other_encodings
from zmesh import hosts, keys, pools
from zmesh.exceptions import ConfigError
from zmesh_cli import keys as key_commands
from zmesh_cli import pools as pool_commands
from zmesh_cli import serve
from zmesh_cli.dashboard import _token
from zmesh_cli.map.arguments.inputs import ReadOptions, Source, read
from zmesh_cli.map.jobs import lines


@pytest.fixture
def saved(tmp_path):
    def save(content, name="file"):
        (tmp_path / name).write_bytes(content)
        return str(tmp_path / name)

    return save


@saved_in_every_way
def test_hosts_files_are_read_however_they_were_saved(saved, encode):
    assert hosts.parse(saved(encode("ann # Büro, oben\n\n bob, me@cy,\n"))) == ["ann", "bob", "me@cy"]


@pytest.mark.parametrize("name", ["conf/hosts", "Hosts.TXT", "~/no-such-hosts"])
def test_a_missing_hosts_file_is_not_treated_as_a_host_name(name):
    with pytest.raises(ConfigError, match="No such file"):
        hosts.parse(name)


def test_a_host_may_be_an_ssh_url():
    assert hosts.parse("ssh://me@ann:2222") == ["ssh://me@ann:2222"]


@saved_in_every_way
def test_pool_files_are_read_however_they_were_saved(saved, encode, monkeypatch):
    monkeypatch.setattr(pools, "apply", lambda settings, node: settings)
    result = CliRunner().invoke(pool_commands.pool, ["apply", saved(encode('name = "Büro"\nmin = 1\nmax = 2\n'))])
    assert result.stdout == "pool Büro: 1 to 2 hosts\n"


@saved_in_every_way
@pytest.mark.parametrize(
    ("name", "text"), [("S.YAML", "name: Büro\nn: 1\n"), ("s.Json", '{"name": "Büro",\n"n": 1}\n')]
)
def test_serve_config_files_are_read_however_they_were_saved(saved, encode, name, text, monkeypatch):
    pytest.importorskip("yaml")
    pytest.importorskip("uvicorn")
    configs = []
    monkeypatch.setattr(serve, "_load_config", lambda path, http: configs.append(serve.parse_file(path)) or [])
    monkeypatch.setattr("zmesh.serve.run_many", lambda described: None)
    serve._start(saved(encode(text), name), (), {}, name="default", prefix="/", replicas=None)
    assert configs == [{"name": "Büro", "n": 1}]


def test_the_error_for_an_invalid_serve_config_names_the_file(saved):
    with pytest.raises(ConfigError, match=r"s\.json is not valid JSON"):
        serve.parse_file(saved(b"{", "s.json"))


@saved_in_every_way
def test_key_files_are_decoded_even_with_wrapped_lines(saved, encode, tmp_path):
    keys.create(str(tmp_path / "one"))
    line, target = keys.export(str(tmp_path / "one")), str(tmp_path / "two")
    path = saved(encode(f"{line[:72]}\n  {line[72:]}\n"))
    assert CliRunner().invoke(key_commands.key, ["import", "--key-file", target, path]).exit_code == 0
    saved(encode((tmp_path / "two").read_text()), "two")
    assert keys.export(target) == line


@saved_in_every_way
def test_dashboard_token_files_are_read_however_they_were_saved(saved, encode):
    assert _token(saved(encode("0123456789abcdef\n"))) == "0123456789abcdef"


def arguments(path, **options):
    return [text for (text,) in read([Source(file=path)], ReadOptions(**options)).records]


@saved_in_every_way
def test_map_input_is_decoded_for_python_code(saved, encode):
    assert arguments(saved(encode("Köln\n\nUlm\n")), decoded=True) == ["Köln", "", "Ulm"]


def test_shell_commands_get_any_bytes_but_not_the_marks_of_windows(saved):
    assert arguments(saved(b"\xef\xbb\xbfa\r\nb\r\n")) == ["a", "b"]
    assert arguments(saved(b"a\r\nb\r\n"), delimiter=b"\n") == ["a\r", "b\r"]
    assert [*map(os.fsencode, arguments(saved(b"K\xf6ln\nIcon\r\n")))] == [b"K\xf6ln", b"Icon\r"]


@saved_in_other_encodings
def test_map_with_python_code_rejects_other_encodings(saved, encode):
    with pytest.raises(ConfigError, match=r"file, line \d: .*--encoding"):
        arguments(saved(encode("Ulm\nKöln\n")), decoded=True)


@pytest.mark.parametrize("encoding", ["utf-16", "cp1250"])
@pytest.mark.parametrize("decoded", [False, True])
def test_map_input_is_converted_from_a_given_encoding(saved, encoding, decoded):
    path = saved("Łódź\r\nUlm".encode(encoding))
    assert arguments(path, decoded=decoded, encoding=encoding) == ["Łódź", "Ulm"]


@pytest.mark.parametrize("delimiter", [None, b"\0"])
def test_map_input_preserves_file_names_that_are_not_utf8_for_python_code(saved, delimiter):
    name = saved(b"", os.fsdecode(b"caf\xe9"))
    assert arguments(saved(os.fsencode(name) + (delimiter or b"\n")), decoded=True, delimiter=delimiter) == [name]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "flags"), [('{"a": 1}\n\n{"a": 2}\n \n', ["--json"]), ("a,b\n1,x\n\n2,y\n", ["-C", ",", "--header", ":"])]
)
def test_map_skips_byte_order_marks_and_empty_lines_in_structured_input(text, flags):
    command = [os.path.join(os.path.dirname(sys.executable), "zmesh"), "map", "-k", *flags, "--py", "x['a']"]
    result = subprocess.run(
        command, input=WAYS["notepad"](text), capture_output=True, env=os.environ | {"ZMESH_NODE": "local"}
    )
    assert (result.returncode, result.stdout) == (0, b"1\n2\n")


def test_map_with_python_code_rejects_compressed_input(saved):
    with pytest.raises(ConfigError, match="decompress"):
        arguments(saved(gzip.compress(b"a\n")), decoded=True)


def test_json_lines_may_have_byte_order_marks_and_lone_surrogates():
    identity = lines.wrap_function(lambda value: value, as_json=True, is_batch=False)
    assert identity('\ufeff{"a":"é\\ud83d"}') == ('{"a": "é\\ud83d"}\n', "")
