"""Downloads uv to the working directory, on a host that may have no pip. It must run on Python 3.5 and later."""

import base64
import hashlib
import html
import io
import os
import platform
import re
import sys
import urllib.parse
import urllib.request
import zipfile

TIMEOUT_S = 60


def main(request: "dict[str, str]") -> None:
    """Take the version of uv that the request names from the first of its indexes that has it."""
    machine = platform.machine()
    if sys.platform == "darwin":
        tag = "macosx_[0-9_]+_" + machine
    else:
        tag = ("manylinux" if platform.libc_ver()[0] == "glibc" else "musllinux") + "_[0-9_]+_" + machine
    wheel = re.compile("uv-" + re.escape(request["version"]) + r"-py3-none-[^/]*" + tag + r"[^/]*\.whl")
    reason = "no index has uv " + request["version"] + " for " + machine
    for index in request["indexes"].split():
        try:
            page, text = _get(index.rstrip("/") + "/uv/", index)
            for link in re.findall(r'href="([^"]+)"', text.decode()):
                url, _, checksum = urllib.parse.urljoin(page, html.unescape(link)).partition("#sha256=")
                if wheel.search(url):
                    _unpack(_get(url, index)[1], checksum)
                    return
        except (OSError, ValueError, zipfile.BadZipFile) as error:
            reason = str(error)
    sys.exit("uv could not be downloaded (" + reason + "): install it on that host")


def _get(url: str, index: str) -> "tuple[str, bytes]":
    """Return the final URL and the content. The credentials of the index are sent only to its own server."""
    parts = urllib.parse.urlsplit(url)
    server = parts.netloc.rpartition("@")[2]
    credentials, _, index_server = urllib.parse.urlsplit(index).netloc.rpartition("@")
    request = urllib.request.Request(parts._replace(netloc=server).geturl(), headers={"Accept": "text/html, */*;q=0.1"})
    if credentials and server == index_server:
        token = base64.b64encode(urllib.parse.unquote_to_bytes(credentials + ("" if ":" in credentials else ":")))
        request.add_unredirected_header("Authorization", "Basic " + token.decode())
    with urllib.request.urlopen(request, timeout=TIMEOUT_S) as response:
        return response.geturl(), response.read()


def _unpack(wheel: bytes, checksum: str) -> None:
    if checksum and hashlib.sha256(wheel).hexdigest() != checksum:
        raise ValueError("the wheel has a wrong checksum")
    partial = "uv." + str(os.getpid())
    with zipfile.ZipFile(io.BytesIO(wheel)) as archive, open(partial, "wb") as file:
        file.write(archive.read(next(name for name in archive.namelist() if name.endswith("/scripts/uv"))))
    os.chmod(partial, 0o755)
    os.rename(partial, "uv")
