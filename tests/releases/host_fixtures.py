"""Records what a release leaves on a host, as a fixture for test_host_files.py. Needs root and sshd.

    python -m tests.releases.host_fixtures COMMIT

The release is installed on an empty host with `--install`. A killed program, one with a `working_dir`, a job that is
deleted and one that is never fetched each write `out.txt` there. Of the installed packages, only the names are kept.
"""

import contextlib
import json
import os
import re
import sys
from pathlib import Path

FIXTURES = Path(__file__).with_name("hosts")
RECORDED = (
    r"(home/\.cache/zmesh|home/\.local/state/zmesh|zmesh-job-files-[^/]*)(/.*)?"
    r"|home/\.local/share/zmesh/a/default/(current|lock|archives/[^/]*|env-[^/]*/(zmesh\.json|lib/[^/]*/[^/]*/[^/]*-info))"
)
SETUP = (
    "python3 -m venv .venv",
    "pip install -q '.[lab]'; rm -r zmesh cli build",
    "zmesh key create; zmesh up --hosts a --install",
)
SCRIPT = """
export ZMESH_NODE=a:27700
mkdir ~/project; cd ~/project; echo sent >input.txt
write='zmesh.get(zmesh.remote(os.system).remote(f"echo {sys.argv[1]} >out.txt"))'
python -c "import os, sys, zmesh; $write; os.kill(os.getpid(), 9)" killed || true
python -c "import os, sys, zmesh; zmesh.init(runtime_env={'working_dir': '.'}); $write" working_dir
python -c "
import time
from zmesh.job_submission import JobSubmissionClient
client = JobSubmissionClient()
job = client.submit_job(entrypoint='echo job >out.txt', runtime_env={'working_dir': '.'})
while not client.get_job_status(job).is_terminal():
    time.sleep(0.2)
client.delete_job(job)
"
zmesh job wait $(zmesh job submit --name unfetched -- 'echo unfetched >out.txt; echo written')
sleep 3  # until the last state is saved
"""


def record(commit):
    from tests.hosts.lab import Lab
    from tests.until import until

    entries = {}  # {path: (mode, mtime in ns, contents or target)}; tar would round the times
    with contextlib.ExitStack() as stack:
        lab = Lab(stack, 1)
        lab.check_out(commit)
        for script in (*SETUP, SCRIPT):
            lab.run(script)
        top = lab.path("a", "/tmp")
        until(lambda: list(top.glob("zmesh-job-files-*")))
        for path in sorted(top.rglob("*")):
            if re.fullmatch(RECORDED, name := str(path.relative_to(top))):
                data = os.readlink(bytes(path)) if path.is_symlink() else b"" if path.is_dir() else path.read_bytes()
                entries[name] = path.lstat().st_mode, path.lstat().st_mtime_ns, data.decode(errors="surrogateescape")
    FIXTURES.mkdir(exist_ok=True)
    (FIXTURES / f"{commit}.json").write_text(json.dumps(entries, indent=1) + "\n")


if __name__ == "__main__":
    record(sys.argv[1])
