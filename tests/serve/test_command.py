"""The `zmesh serve` command."""

import subprocess
import sys
from pathlib import Path

from click.testing import CliRunner

from zmesh_cli.serve import shutdown


def test_shutdown_accepts_rays_yes_flag() -> None:
    assert CliRunner().invoke(shutdown, ["-y", "--help"]).exit_code == 0


def test_run_prints_the_traceback_of_a_constructor(tmp_path):
    (tmp_path / "broken.py").write_text(
        "from zmesh import serve\n"
        "class Model:\n    def __init__(self):\n        {}['weights']\n"
        "app = serve.deployment(Model).bind()\n"
    )
    command = [Path(sys.executable).with_name("zmesh"), "serve", "run", "broken:app", "--port", "0"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 1
    assert 'broken.py", line 4, in __init__' in done.stderr
    assert "KeyError: 'weights'" in done.stderr
