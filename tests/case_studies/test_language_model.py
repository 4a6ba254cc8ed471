"""The examples that run a pretrained language model, which they download from Hugging Face."""

import re
import subprocess
import sys

import pytest

from tests.case_studies.settings import DOCS, TIMEOUT_S

pytestmark = pytest.mark.slow


def run(name, folder):
    return subprocess.check_output([sys.executable, DOCS / "examples" / name], cwd=folder, text=True, timeout=TIMEOUT_S)


def test_batch_inference_uses_every_actor(tmp_path):
    output = run("data_llm.py", tmp_path)
    for country, capital in {"France": "Paris", "Japan": "Tokyo", "Italy": "Rome", "Greece": "Athens"}.items():
        assert re.search(rf"{country}\? .*{capital}", output)
    first, second = map(int, output.rpartition("rows per actor:")[2].split())
    assert first + second == 8


def test_the_openai_client_reads_a_stream(tmp_path):
    streamed, whole = run("serve_chat.py", tmp_path).splitlines()[-2:]
    assert "| Paris|" in streamed
    assert streamed.replace("|", "") == whole
