"""Which modules Serve's processes import, and which they share through the fork server."""

import subprocess
import sys
from decimal import Decimal
from uuid import UUID

import pytest

from zmesh.serve._server.response_encoding import encode_body

CHECK_PRELOAD = """
import os, zmesh
from zmesh import serve
from zmesh._system import children_of
zmesh.init("local", num_cpus=1)
print("httptools" in open(f"/proc/{children_of(os.getpid())[0]}/maps").read())
"""


def output_of(program: str) -> str:
    return subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout.strip()


@pytest.mark.slow
def test_a_private_node_preloads_the_http_packages_for_its_workers() -> None:
    pytest.importorskip("httptools", reason="in the extra `libraries`")
    assert output_of(CHECK_PRELOAD) == "True"


@pytest.mark.slow
def test_serve_does_not_import_decimal_or_uuid() -> None:
    program = "import sys, zmesh.serve._controller.controller; print({'decimal', 'uuid'} & {*sys.modules})"
    assert output_of(program) == "set()"


def test_decimals_and_uuids_are_encoded_as_json() -> None:
    assert encode_body([Decimal("1.5"), UUID(int=1)])[0] == b'[1.5,"00000000-0000-0000-0000-000000000001"]'
