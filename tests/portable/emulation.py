"""Runs a command with a Python that has only what macOS has: `python -m tests.portable.emulation COMMAND...`.

That Python is a virtual environment with the packages of this one, which imports like_macos.py when it starts. So every
process that zmesh or a test starts from it is emulated too, whatever its environment variables.

It lacks the names and system calls that only Linux has, may open 256 files, and hides /proc from zmesh. This needs
libseccomp. linux_only.py lists the tests that cannot pass in it.
"""

import os
import shutil
import site
import subprocess
import sys
import sysconfig
import tempfile
import venv
from pathlib import Path


def create(folder: Path) -> Path:
    """Create the environment, and return its directory with `python` and `zmesh`."""
    venv.create(folder, symlinks=True)
    packages = Path(sysconfig.get_path("purelib", "venv", {"base": str(folder)}))
    shutil.copy(Path(__file__).with_name("like_macos.py"), packages)
    inherited = [f"import site; site.addsitedir({path!r})\n" for path in site.getsitepackages()]
    (packages / "like_macos.pth").write_text("".join(["import like_macos\n", *inherited]))
    command = folder / "bin" / "zmesh"
    command.write_text(f"#!{folder}/bin/python\nfrom zmesh_cli import run\nrun()\n")
    command.chmod(0o755)
    subprocess.run([folder / "bin" / "python", "-m", "compileall", "-q", packages], check=True)
    return folder / "bin"


def main() -> int:
    with tempfile.TemporaryDirectory(prefix="ze-") as folder:
        path = f"{create(Path(folder))}{os.pathsep}{os.environ['PATH']}"
        return subprocess.run(sys.argv[1:], env=os.environ | {"PATH": path}, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
