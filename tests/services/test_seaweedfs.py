"""What only a real S3 server shows: credentials, rights to a prefix, and hosts with other settings."""

import os
import re
import uuid

import pytest

import zmesh
from tests import s3
from tests.laptop import PLACES, Project
from tests.ports import free_ports
from tests.until import until
from zmesh import data
from zmesh.util.checkpoint import Store

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def server():
    with s3.serving() as running, zmesh.testing.mesh(num_cpus=2):
        yield running


@pytest.mark.parametrize("scheme", ["s3", "s3a"])
def test_rights_to_one_prefix_suffice(server, scheme):
    url = server.url(f"{s3.TEAM}/{scheme}").replace(f"s3://{s3.KEY}", f"{scheme}://{s3.TEAM}")
    rows = data.from_items([{"n": 1, "day": "a"}, {"n": 2, "day": "b"}])
    for mode, total in ("append", 3), ("append", 6), ("overwrite", 3):
        rows.write_parquet(url, mode=mode, partition_cols=["day"])
        assert data.read_parquet(url).sum("n") == total
    Store(url).save("state", 7)
    assert Store(url).load("state") == 7
    with pytest.raises(OSError, match=r"(?i)denied|forbidden"):
        rows.write_parquet(url.replace(f"/{s3.TEAM}/", "/other/"))


def test_delta_follows_the_options_of_its_url(server, monkeypatch):
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{free_ports()}")
    url = server.url()
    for total in (3, 6):
        data.range(3).write_delta(url)
        assert data.read_delta(url).sum("id") == total


PROGRAM = """
import os, sys, zmesh
from zmesh.util.checkpoint import Store
url = sys.argv[1]
{init}
store = Store(url + "/store")

def dataset():
    zmesh.data.range(4, override_num_blocks=2).write_parquet(url + "/rows", mode="overwrite")
    return zmesh.data.read_parquet(url + "/rows").sum("id")

def checkpoint():
    zmesh.get(zmesh.remote(lambda: store.save("state", 7)).remote())
    return store.load("state")

def memo():
    return zmesh.get(zmesh.remote(memo=url + "/memo")(lambda: 8).remote())

for use in dataset, checkpoint, memo:
    try:
        print(use())
    except Exception as error:
        print(" ".join([str(error), *getattr(error, "__notes__", ())]).replace("\\n", " "))
"""


def project_on_other_endpoint(tmp_path, place, **variables):
    endpoint = f"http://127.0.0.1:{free_ports()}"
    return Project(tmp_path, place, AWS_EC2_METADATA_DISABLED="true", AWS_ENDPOINT_URL=endpoint, **variables)


@pytest.mark.parametrize("place", PLACES)
def test_tasks_write_to_the_endpoint_of_the_program(server, tmp_path, place):
    project = project_on_other_endpoint(tmp_path, place, AWS_ACCESS_KEY_ID=s3.KEY, AWS_SECRET_ACCESS_KEY=s3.SECRET)
    url = f"s3://{s3.BUCKET}/{uuid.uuid4().hex}"
    for _ in range(2):
        assert project.run(PROGRAM.format(init="zmesh.init(num_cpus=2)"), url).stdout == "6\n7\n8\n"


@pytest.mark.parametrize("source", ["variable", "profile"])
def test_the_endpoint_of_the_program_beats_a_variable_that_only_hosts_have(server, tmp_path, monkeypatch, source):
    variables = {"AWS_ACCESS_KEY_ID": s3.KEY, "AWS_SECRET_ACCESS_KEY": s3.SECRET, "AWS_EC2_METADATA_DISABLED": "true"}
    variables["AWS_ENDPOINT_URL"] = endpoint = os.environ["AWS_ENDPOINT_URL"]
    project = Project(tmp_path, "laptop", AWS_ENDPOINT_URL_S3=f"http://127.0.0.1:{free_ports()}", **variables)
    program = PROGRAM.format(init="zmesh.init(num_cpus=2)")
    if source == "profile":
        (tmp_path / "aws").write_text(f"[default]\nendpoint_url = {endpoint}\n")
        monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "aws"))
        monkeypatch.delenv("AWS_ENDPOINT_URL")
    assert project.run(program, f"s3://{s3.BUCKET}/{uuid.uuid4().hex}").stdout == "6\n7\n8\n"


ONLY_IN_TASKS = """
import sys, zmesh
from zmesh.util.checkpoint import Store
zmesh.init(num_cpus=2)
url = sys.argv[1]
store = Store(url + "/store")

def use():
    store.save("state", 7)
    zmesh.data.range(4).write_parquet(url + "/rows")

@zmesh.remote(num_cpus=0)
def outer():
    zmesh.get(zmesh.remote(memo=url + "/memo")(use).remote())

zmesh.get(outer.remote())
"""


def test_hosts_use_their_own_endpoint_if_the_program_has_none(server, tmp_path, monkeypatch):
    project = Project(tmp_path, "laptop", **{name: value for name, value in os.environ.items() if "AWS_" in name})
    url = f"s3://{s3.BUCKET}/{uuid.uuid4().hex}"
    with monkeypatch.context() as patch:
        patch.delenv("AWS_ENDPOINT_URL")
        for _ in range(2):  # the second run finds the result, and appends nothing
            project.run(ONLY_IN_TASKS, url)
    assert Store(f"{url}/store").load("state") == 7
    assert data.read_parquet(f"{url}/rows").sum("id") == 6


def test_an_error_names_the_host_and_the_line_that_sends_credentials(server, tmp_path):
    project, url = project_on_other_endpoint(tmp_path, "laptop"), f"s3://{s3.BUCKET}/{uuid.uuid4().hex}"
    errors = project.run(PROGRAM.format(init=""), url).stdout
    lines = re.findall(r"the host host-[ab].*(zmesh\.init\(.*?\}\}\))", errors)
    assert len(lines) == 3, errors
    assert s3.SECRET not in errors
    assert project.run(PROGRAM.format(init=lines[0]), url).stdout == "6\n7\n8\n"


TUNNELLED = """
import os, sys, zmesh
from pyarrow import parquet
from zmesh import data
from zmesh.util.checkpoint import Store
zmesh.init(num_cpus=2, runtime_env={"env_vars": eval(sys.argv[2])})
url, rows = sys.argv[1], data.range(4, override_num_blocks=2)
store = Store(url + "/store")

def in_task(function, **options):
    return zmesh.get(zmesh.remote(num_cpus=0.1, **options)(function).remote())

def write():
    rows.write_parquet(url + "/rows", mode="overwrite")
    return sum(parquet.read_table(url + "/rows")["id"].to_pylist())

def read():
    return data.read_parquet(url + "/rows").map(dict).sum("id")

def s3a():
    rows.write_parquet("s3a" + url[2:] + "/s3a", mode="overwrite")
    return data.read_parquet("s3a" + url[2:] + "/s3a").map(dict).sum("id")

def delta():
    rows.write_delta(url + "/delta", mode="overwrite")
    return data.read_delta(url + "/delta").map(dict).sum("id")

def checkpoint():
    in_task(lambda: store.save("state", 6))
    return store.load("state")

def memo():
    return in_task(lambda: 6, memo=url + "/memo")

def detached():
    saver = zmesh.remote(type("Saver", (), {"save": lambda self: store.save("kept", 6)}))
    actor = saver.options(lifetime="detached", name="saver", num_cpus=0.1).remote()
    try:
        zmesh.get(actor.save.remote())
    finally:
        zmesh.kill(actor)
    return store.load("kept")

def deleted_rows():
    return data.read_delta(url + "/vectors").map(dict).sum("id")

def nested():
    return in_task(lambda: min(write(), read(), delta()))

for use in sys.argv[3:]:
    try:
        print(use, globals()[use]())
    except Exception as error:
        print(use, repr(str(error)[-500:]))
"""


def project_with_tunnel(server, tmp_path, monkeypatch, **variables):
    monkeypatch.setenv("AWS_ALLOW_HTTP", "true")
    variables = {name: value for name, value in os.environ.items() if "AWS_" in name} | variables
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://tunnel:{server.port}")
    return Project(tmp_path, "laptop", "tunnel", **variables)


def test_hosts_reach_the_server_at_their_own_address(server, tmp_path, monkeypatch):
    uses = ["write", "read", "s3a", "delta", "checkpoint", "memo", "nested", "detached"]
    project = project_with_tunnel(server, tmp_path, monkeypatch)
    url = f"s3://{s3.BUCKET}/{uuid.uuid4().hex}"
    for _ in range(2):
        assert project.run(TUNNELLED, url, {}, *uses).stdout.splitlines() == [f"{use} 6" for use in uses]
    assert not [key for key in keys_below(server, url) if ".zmesh-probe" in key]


def keys_below(server, url):
    s3fs = pytest.importorskip("s3fs")
    return s3fs.S3FileSystem(endpoint_url=f"http://127.0.0.1:{server.port}", skip_instance_cache=True).find(url)


@pytest.mark.parametrize("how", ["env_vars", "without s3fs"])
def test_datasets_need_no_tunnel_on_hosts(server, tmp_path, monkeypatch, how):
    chosen, variables = {}, {}
    if how == "env_vars":
        chosen, variables = {"AWS_ENDPOINT_URL": os.environ["AWS_ENDPOINT_URL"]}, {"AWS_ENDPOINT_URL": ""}
    project = project_with_tunnel(server, tmp_path, monkeypatch, **variables)
    program = TUNNELLED if chosen else TUNNELLED.replace('store = Store(url + "/store")', 'sys.modules["s3fs"] = None')
    done = project.run(program, f"s3://{s3.BUCKET}/{uuid.uuid4().hex}", chosen, "write", "read")
    assert done.stdout == "write 6\nread 6\n"


def test_hosts_do_not_use_another_server_in_place_of_the_tunnel(server, tmp_path, monkeypatch, request):
    other, name = s3.Server(), uuid.uuid4().hex
    request.addfinalizer(other.kill)
    until(other.put, 120)
    url = f"s3://{s3.BUCKET}/{name}"
    server.put(f"{name}/a.csv", b"id\n6\n"), other.put(f"{name}/a.csv", b"id\n77\n")
    project = project_with_tunnel(server, tmp_path, monkeypatch, AWS_ENDPOINT_URL=f"http://127.0.0.1:{other.port}")
    program = TUNNELLED.replace('read_parquet(url + "/rows")', 'read_csv(url + "/a.csv")')
    *writes, read = project.run(program, url, {}, "write", "checkpoint", "detached", "read").stdout.splitlines()
    assert [bool(re.search("the host host-[ab] cannot connect.*env_vars", line)) for line in writes] == [True] * 3
    assert "connect to tunnel" in read
    assert keys_below(other, url) == keys_below(server, url) == [f"{s3.BUCKET}/{name}/a.csv"]


@pytest.mark.parametrize("is_same", [True, False])
def test_hosts_read_only_the_programs_table_with_deletion_vectors(server, tmp_path, monkeypatch, request, is_same):
    own, url = server if is_same else s3.Server(), f"s3://{s3.BUCKET}/{uuid.uuid4().hex}"
    if not is_same:
        request.addfinalizer(own.kill)
        until(own.put, 120)
    for holder, value in {own: 77, server: 6}.items():
        pytest.importorskip("deltalake").write_deltalake(
            f"{url}/vectors",
            pytest.importorskip("pyarrow").table({"id": [value]}),
            configuration={"delta.enableDeletionVectors": "true"},
            storage_options={"AWS_ENDPOINT_URL": f"http://127.0.0.1:{holder.port}", "AWS_ALLOW_HTTP": "true"},
        )
    project = project_with_tunnel(server, tmp_path, monkeypatch, AWS_ENDPOINT_URL=f"http://127.0.0.1:{own.port}")
    output = project.run(TUNNELLED, url, {}, "deleted_rows").stdout
    assert output == "deleted_rows 6\n" if is_same else "tunnel" in output
