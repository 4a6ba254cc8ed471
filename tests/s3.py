"""An S3 server on loopback, for tests of object storage. Its clients get dummy credentials and look nowhere else."""

import contextlib
import http.client
import json
import os
import socket
import subprocess
import sys
import tempfile
import uuid
from pathlib import Path
from urllib.parse import unquote

import pytest

from tests.ports import free_ports
from tests.until import until

KEY, SECRET = "dummy-key", "dummy-hunter2"
BUCKET = "results"
TEAM = "team"  # in SeaweedFS, the key of an account that has rights only to the prefix of this name
SERVERS = "TEST_SERVERS"  # a variable: the directory with the programs of SeaweedFS and PostgreSQL


class Server:
    """A process of moto with one empty bucket."""

    def __init__(self):
        self.port = free_ports()
        command = [sys.executable, "-m", "moto.server", "--host", "127.0.0.1", "--port", str(self.port)]
        self._process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    def put(self, key="", content=b""):
        """Store an object, or make the bucket. Return whether the server answered."""
        assert self._process.poll() is None, "the S3 server has exited"
        with contextlib.suppress(ConnectionError), contextlib.closing(self._connect()) as connection:
            connection.request("PUT", f"/{BUCKET}/{key}".rstrip("/"), content, {"Content-Type": "text/plain"})
            return connection.getresponse().status == 200
        return False

    def _connect(self):
        return http.client.HTTPConnection("127.0.0.1", self.port, timeout=60)

    def url(self, path=""):
        """Return a URL with credentials and the endpoint; by default that of a new folder."""
        query = f"endpoint_override=127.0.0.1:{self.port}&scheme=http&region=us-east-1"
        return f"s3://{KEY}:{SECRET}@{BUCKET}/{path or uuid.uuid4().hex}?{query}"

    def kill(self):
        self._process.kill()
        self._process.wait()


class SeaweedFS(Server):
    """A real server in place of moto. It checks credentials."""

    def __init__(self):
        assert [name for _, name in socket.if_nameindex()] == ["lo"], "run this with `.ci/run services`"
        self._folder = tempfile.TemporaryDirectory()
        limited = [f"Read:{BUCKET}/{TEAM}/*", f"Write:{BUCKET}/{TEAM}/*", f"List:{BUCKET}"]
        accounts = (KEY, SECRET, ["Admin"]), ("renewed", "renewed", ["Admin"]), (TEAM, SECRET, limited)
        identities = [
            {"name": key, "credentials": [{"accessKey": key, "secretKey": secret}], "actions": actions}
            for key, secret, actions in accounts
        ]
        Path(self._folder.name, "s3.json").write_text(json.dumps({"identities": identities}))
        self.port = free_ports()  # the next test gets ports that are ten further
        names = [f"{part}.port{kind}" for part in ("s3", "master", "volume", "filer") for kind in ("", ".grpc")]
        command = [f"{os.environ[SERVERS]}/weed", "server", "-s3", "-s3.config=s3.json", f"-dir={self._folder.name}"]
        command += ["-ip=127.0.0.1", "-master.telemetry=false", "-master.volumeSizeLimitMB=200", "-volume.max=50"]
        command += ["-s3.port.iceberg=0", *(f"-{name}={port}" for port, name in enumerate(names, self.port))]
        self._process = subprocess.Popen(command, cwd=self._folder.name, env={}, stderr=subprocess.DEVNULL)

    def put(self, key="", content=b""):
        from pyarrow import fs

        assert self._process.poll() is None, "the S3 server has exited"
        with contextlib.suppress(OSError):
            socket.create_connection(("127.0.0.1", self.port)).close()
            files, _ = fs.FileSystem.from_uri(f"{self.url()}&allow_bucket_creation=true")
            files.create_dir(BUCKET)
            with files.open_output_stream(f"{BUCKET}/{unquote(key) or 'ready'}", compression=None) as stream:
                stream.write(content if key else b"1")  # this needs the volume server too
            return True
        return False

    def kill(self):
        super().kill()
        self._folder.cleanup()


@contextlib.contextmanager
def serving():
    """Run a server, and point the AWS variables of this process at it."""
    pytest.importorskip("moto.server")
    pytest.importorskip("s3fs").S3FileSystem.clear_instance_cache()  # those have the endpoint of an earlier server
    with pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
            patch.delenv(name)
        server = SeaweedFS() if SERVERS in os.environ else Server()
        variables = {
            "ENDPOINT_URL": f"http://127.0.0.1:{server.port}", "ACCESS_KEY_ID": KEY, "SECRET_ACCESS_KEY": SECRET,
            "DEFAULT_REGION": "us-east-1", "EC2_METADATA_DISABLED": "true", "CONFIG_FILE": os.devnull,
            "SHARED_CREDENTIALS_FILE": os.devnull, "MAX_ATTEMPTS": "1",
        }  # fmt: skip
        for name, value in variables.items():
            patch.setenv(f"AWS_{name}", value)
        try:
            until(server.put, 120)
            yield server
        finally:
            server.kill()


def all_said(error):
    """Return what a traceback would print of an error and its causes, without lines of source."""
    if error is None:
        return ""
    own = [str(error), repr(error), *getattr(error, "__notes__", [])]
    return " ".join([*own, all_said(error.__cause__), all_said(error.__context__)])
