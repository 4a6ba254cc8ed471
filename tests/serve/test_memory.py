"""What the processes that serve import and share."""

import subprocess
import sys
from decimal import Decimal
from uuid import UUID

import pytest

from zmesh.serve._server.response_encoding import encode_body

SHARED = """
import os, zmesh
from zmesh import serve
from zmesh._system import children_of
zmesh.init("local", num_cpus=1)
print("httptools" in open(f"/proc/{children_of(os.getpid())[0]}/maps").read())
"""


def printed(program: str) -> str:
    return subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout.strip()


@pytest.mark.slow
def test_a_private_node_shares_what_serves_with_its_workers() -> None:
    pytest.importorskip("httptools", reason="in the extra `libraries`")
    assert printed(SHARED) == "True"


@pytest.mark.slow
def test_a_program_that_serves_does_not_import_what_few_answers_need() -> None:
    program = "import sys, zmesh.serve._controller.controller; print({'decimal', 'uuid'} & {*sys.modules})"
    assert printed(program) == "set()"


def test_decimals_and_uuids_are_answers_all_the_same() -> None:
    assert encode_body([Decimal("1.5"), UUID(int=1)])[0] == b'[1.5,"00000000-0000-0000-0000-000000000001"]'
