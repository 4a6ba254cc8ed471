"""What the forkserver does before it forks."""

import subprocess
import sys

import pytest

GROWTH = """
import re, zmesh._runtime.worker.main
from zmesh._runtime.worker import forkserver
def kib(): return int(re.findall(r"RssAnon:\\s+(\\d+)", open("/proc/self/status").read())[0])
before = kib()
forkserver.settle()
print(kib() - before)
"""


@pytest.mark.slow
def test_initialization_before_the_fork_adds_little_memory_to_the_forkserver() -> None:
    growth_kib = subprocess.run([sys.executable, "-c", GROWTH], capture_output=True, text=True, check=True).stdout
    assert int(growth_kib) < 1800
