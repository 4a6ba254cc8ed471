"""What fsspec logs about a failing server has no credentials, in whichever process makes the request."""

import base64
import http.server
import subprocess
import sys
import threading
import traceback

import pytest

from zmesh._runs.storage import Storage

pytest.importorskip("aiohttp")
pytest.importorskip("pyarrow")

PROGRAM = """
import logging, sys, fsspec, zmesh
from zmesh._base.files.locations import resolve_arrow
from zmesh._runs.storage import Storage

url, kind = sys.argv[1:]
zmesh.init("local", num_cpus=1)

@zmesh.remote
def read(source):
    logging.basicConfig(filename="worker.log", force=True)
    return source.read("rows.csv") if kind == "storage" else source.open_input_file(url).read()

given = fsspec.filesystem("http") if kind == "given" else None
source = Storage(url) if kind == "storage" else resolve_arrow(url, given)[0]
print(zmesh.get(read.remote(source)))
"""


class EverySecondRequestFails(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.requests += 1
        self.send_response(503 if self.server.requests % 2 or "broken" in self.path else 200)
        self.send_header("Content-Length", "4")
        self.send_header("Retry-After", "0")
        self.end_headers()
        self.wfile.write(b"n\n1\n")

    def log_message(self, *arguments):
        pass


@pytest.fixture
def url():
    with http.server.HTTPServer(("127.0.0.1", 0), EverySecondRequestFails) as server:
        server.requests = 0
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://user:hunter2@127.0.0.1:{server.server_port}/data?token=hunter2"
        server.shutdown()


def test_the_last_failure_shows_no_password(url):
    with pytest.raises(OSError, match="503") as caught:
        Storage(url).read("broken")
    assert "hunter2" not in "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize("kind", ["url", "given", "storage"])
def test_a_workers_retries_show_no_password(tmp_path, url, kind):
    command = [sys.executable, "-c", PROGRAM, url, kind]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert done.stdout == "b'n\\n1\\n'\n", done.stderr
    logged = done.stderr + (tmp_path / "worker.log").read_text()
    assert "retrying" in logged
    assert "hunter2" not in logged
    assert base64.b64encode(b"user:hunter2").decode() not in logged


READING = """
import sys, traceback, zmesh.data
url, reader, options = sys.argv[1:]
for step in lambda data: data, lambda data: data.map(lambda row: 1 // 0), lambda data: data.count() and data:
    try:
        data = step(getattr(zmesh.data, reader)(url.replace("/data", "/bad.dat"), **eval(options)))
        data.take_all()
        print(data.errors())
    except Exception:
        traceback.print_exc()
"""


class SendsBadData:
    def do_HEAD(self):
        self.send_response(200)
        self.send_header("Content-Length", "9")
        self.end_headers()

    def do_GET(self):
        self.do_HEAD()
        self.wfile.write(b"a,b\n\xff,1,2")


@pytest.mark.parametrize(
    ("reader", "options"),
    [
        *((f"read_{kind}", "{}") for kind in ("binary_files", "csv", "json", "parquet", "text")),
        ("read_json", "{'on_error': 'skip'}"),
    ],
)
@pytest.mark.expects_warnings("data.skipped_rows")
def test_the_errors_of_a_dataset_show_no_password(tmp_path, url, reader, options, monkeypatch):
    monkeypatch.setattr(EverySecondRequestFails, "do_GET", SendsBadData.do_GET)
    monkeypatch.setattr(EverySecondRequestFails, "do_HEAD", SendsBadData.do_HEAD, raising=False)
    command = [sys.executable, "-c", READING, url, reader, options]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert "bad.dat" in done.stdout + done.stderr
    assert "hunter2" not in done.stdout + done.stderr
