"""Requirements files, as they are saved and nested."""

import pathlib
import zipfile

import pytest

from tests.saved_as import saved_in_every_way
from zmesh._options import environments as envs
from zmesh._runtime.worker.virtual_environments import install, site_packages
from zmesh.exceptions import ConfigError


def lines_of(path):
    return envs.check({"pip": path})["pip"]


@saved_in_every_way
def test_requirements_are_read_however_they_were_saved(tmp_path, encode):
    (tmp_path / "more").mkdir()
    (tmp_path / "a.txt").write_bytes(encode("one==1 \\\n--hash=sha256:12  # für uns\n\n-r more/b.txt\n"))
    (tmp_path / "more/b.txt").write_bytes(encode("two\n--requirement=c.txt\n-f .\n"))
    (tmp_path / "more/c.txt").write_bytes(encode("three\n"))
    lines = lines_of(tmp_path / "a.txt")
    assert lines == ["one==1 --hash=sha256:12", "two", "three", f"-f {tmp_path}/more"]
    assert lines_of(lines) == lines


@pytest.mark.parametrize(("line", "says"), [("-r a.txt", "includes itself"), ("-c gone.txt", "cannot read.*gone.txt")])
def test_an_include_that_cannot_be_followed_is_named(tmp_path, line, says):
    (tmp_path / "a.txt").write_text(line)
    with pytest.raises(ConfigError, match=says):
        lines_of(tmp_path / "a.txt")


@pytest.mark.slow
def test_includes_and_constraints_are_installed_without_their_files(tmp_path):
    (tmp_path / "my wheels").mkdir()
    for version in ("1.0", "2.0"):
        with zipfile.ZipFile(tmp_path / f"my wheels/tiny-{version}-py3-none-any.whl", "w") as wheel:
            info = f"tiny-{version}.dist-info"
            wheel.writestr("tiny.py", version)
            wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: tiny\nVersion: {version}\n")
            wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
            wheel.writestr(f"{info}/RECORD", "")
    files = {"a.txt": '--no-index\n-f "my wheels"\n-r b.txt\n-c c.txt', "b.txt": "tiny", "c.txt": "tiny<2\nunused==1"}
    for name, text in files.items():
        (tmp_path / name).write_text(text, encoding="utf-8-sig")
    lines = lines_of(tmp_path / "a.txt")
    for name in files:
        (tmp_path / name).unlink()
    install(lines, str(tmp_path / "venv"))
    assert pathlib.Path(site_packages(str(tmp_path / "venv")), "tiny.py").read_text() == "1.0"
