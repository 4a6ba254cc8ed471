"""The source of earlier releases, from the history of this clone."""

import compileall
import io
import subprocess
import tarfile
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
LAST_RELEASE, LAST_VERSION = "16dc45a2", "0.5.0"


def extract_release(commit, folder):
    """Write a release to `folder`, and return that. It takes the place of this checkout if it is in PYTHONPATH."""
    archive = subprocess.run(["git", "archive", commit, "zmesh", "cli"], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip("needs the git history")
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as tar:
        tar.extractall(folder)
    (folder / "cli").rename(folder / "zmesh_cli")
    compileall.compile_dir(folder, quiet=1)
    return folder
