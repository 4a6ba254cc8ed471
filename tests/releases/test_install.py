"""Each way of installing zmesh gives a package that works outside the clone."""

import re
import shutil
import subprocess
import sys

import pytest

from tests.environments import ROOT, link_packages


def run(*command, cwd=ROOT):
    done = subprocess.run(command, cwd=cwd, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def tracked_files():
    names = run("git", "ls-files", "--cached", "--others", "--exclude-standard").splitlines()
    return [name for name in names if (ROOT / name).is_file()]


@pytest.fixture(scope="module")
def sources(tmp_path_factory):
    """{kind: what to give to pip}, all made from a new repository with the files of the working tree."""
    pytest.importorskip("build", reason="in the extra `dev`")
    clone = tmp_path_factory.mktemp("clone")
    for name in tracked_files():
        (clone / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, clone / name)
    run("git", "init", "-q", cwd=clone)
    run("git", "add", ".", cwd=clone)
    run("git", "-c", "user.name=test", "-c", "user.email=test@example.com", "commit", "-qm", "All files", cwd=clone)
    run(sys.executable, "-m", "build", cwd=clone)  # the sdist, and from that the wheel
    (wheel,), (sdist,) = clone.glob("dist/*.whl"), clone.glob("dist/*.tar.gz")
    return {"wheel": wheel, "sdist": sdist, "git": f"git+file://{clone}"}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["wheel", "sdist", "git"])
def test_an_installed_package_has_all_files_counts_words_and_maps_commands(kind, sources, tmp_path):
    packages, programs = link_packages((), tmp_path / "venv"), tmp_path / "venv/bin"
    run(sys.executable, "-m", "pip", "--python", programs / "python", "install", "-q", sources[kind], cwd=tmp_path)
    shipped = [re.sub("^cli/", "zmesh_cli/", name) for name in tracked_files() if name.startswith(("zmesh/", "cli/"))]
    assert [name for name in shipped if not (packages / name).is_file()] == []
    assert (tmp_path / "venv/share/man/man1/zmesh.1").is_file()
    shutil.copy(ROOT / "docs/examples/wordcount.py", tmp_path)
    assert "same answer: " in run(programs / "python", "wordcount.py", "--files", "50", cwd=tmp_path)
    assert run(programs / "zmesh", "map", "-k", "echo x{}", ":::", "1", "2", cwd=tmp_path) == "x1\nx2\n"


def test_nothing_tells_the_reader_to_install_the_unrelated_package_of_this_name():
    install = r"""\bpip3? install\s+(?:-\S+\s+)*["'`]*zmesh\b(?![/.]|(?:\[.*?\])? @)"""
    by_name = re.compile(rf"{install}|\bzmesh\[[\w,-]+\](?! @)")
    texts = {name: (ROOT / name).read_text(errors="replace") for name in tracked_files()}
    assert [f"{name}: {found}" for name, text in texts.items() for found in by_name.findall(text)] == []
