"""An S3 server on loopback, for tests of object storage. Its clients get dummy credentials and look nowhere else."""

import contextlib
import http.client
import os
import subprocess
import sys
import uuid

import pytest

from tests.ports import free_ports
from tests.until import until

KEY, SECRET = "dummy-key", "dummy-hunter2"
BUCKET = "results"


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


@contextlib.contextmanager
def serving():
    """Run a server, and point the AWS variables of this process at it."""
    pytest.importorskip("moto.server")
    pytest.importorskip("s3fs")
    with pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
            patch.delenv(name)
        server = Server()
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
