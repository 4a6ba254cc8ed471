"""Records what a release stores, as a fixture for test_stored.py.

    python -m tests.releases.stored_fixtures COMMIT [CASE...]

The commit is taken from the history of this clone, and runs with the other packages of this environment.
"""

import os
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
import time
from pathlib import Path

from tests.releases import stored_cases
from tests.releases.history import extract_release

FIXTURES = Path(__file__).with_name("stored")
JOBS = "job-records"  # a copy of the folder that nodes keep in their runtime directory
# The record of a finished job expires after a week, so a fixture is opened as of the day when it was written.
EARLIER_CLOCK = "import time\ntime.time = lambda now=time.time: now() - {seconds}\n"


def run_case(mode, name, folder, release=None):
    """Run one half of a case in `folder`, with the release in the directory `release` or else with this checkout."""
    with tempfile.TemporaryDirectory(prefix="zt-") as home:
        records = Path(home, "zmesh", ".jobs")
        python_path = [release] if release else []
        if (folder / JOBS).exists():
            records.parent.mkdir(0o700)
            shutil.copytree(folder / JOBS, records)
            python_path.append(clock := Path(home, "clock"))
            clock.mkdir()
            age_s = time.time() - (folder / "id").stat().st_mtime
            (clock / "sitecustomize.py").write_text(EARLIER_CLOCK.format(seconds=max(0.0, age_s - 60)))
        # Job records hold the environment, so it must contain nothing private.
        environment = {"PATH": os.defpath, "HOME": home, "XDG_RUNTIME_DIR": home}
        environment["PYTHONPATH"] = os.pathsep.join(map(str, python_path))
        Path(home, "bin").mkdir()
        script = shutil.copy(stored_cases.__file__, Path(home, "bin"))  # stored tracebacks hold its path
        command = [sys.executable, script, mode, name]
        with tempfile.TemporaryFile("w+") as log:
            done = subprocess.run(
                command, cwd=folder, env=environment, stdout=log, stderr=log, timeout=280, check=False
            )
            log.seek(0)
            is_killed = mode == "write" and name in stored_cases.KILLED
            assert done.returncode == (-signal.SIGKILL if is_killed else 0), log.read()
        if mode == "write" and records.exists():
            shutil.copytree(records, folder / JOBS)
        for state in Path(home).glob(".local/state/zmesh/*/default-*") if mode == "write" else ():
            shutil.copytree(state, folder / JOBS / "default", dirs_exist_ok=True)  # its own path names the host


def anonymous(member):
    """Leave out lock files, which name the host, and the owners of the other files."""
    is_transient = member.name.endswith((".lock", "-shm", stored_cases.CALLS))
    member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
    return None if is_transient else member


def record(commit, names):
    with tempfile.TemporaryDirectory(prefix="zmesh-") as top:
        release, cases = Path(top, "release"), Path(top, "cases")
        extract_release(commit, release)
        for name in names:
            (cases / name).mkdir(parents=True)
            run_case("write", name, cases / name, release)
            print(name, flush=True)
        python = f"{sys.version_info.major}.{sys.version_info.minor}"
        with tarfile.open(FIXTURES / f"{commit}-python{python}.tar.xz", "w:xz") as tar:
            for name in names:
                tar.add(cases / name, name, filter=anonymous)


if __name__ == "__main__":
    record(sys.argv[1], sys.argv[2:] or list(stored_cases.CASES))
