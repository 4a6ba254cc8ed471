"""Which directories a program shares without naming them."""

import pytest

from zmesh._runtime.share import settings


@pytest.fixture
def home(tmp_path, monkeypatch):
    for name in "work/project", ".hidden/project", "data", "public", "venv":
        (tmp_path / "home" / name).mkdir(parents=True)
    (tmp_path / "home/public").chmod(0o777)
    (tmp_path / "home/venv/pyvenv.cfg").touch()
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    return tmp_path / "home"


@pytest.mark.parametrize("name", [".", "..", ".hidden", ".hidden/project", "public", "absent", "/", "/usr/bin", "/etc"])
def test_some_directories_are_never_shared_unasked(home, name):
    assert settings.describe([], [str(home / name)]).roots == {}
    (home / "work/project/link").symlink_to(home / name)
    assert [*settings.describe([], [str(home / "work/project")]).roots] == [str(home / "work/project")]


def test_named_directories_and_the_targets_of_top_level_links_are_added(home):
    project = home / "work/project"
    (project / "deep").mkdir(), (home / "other").mkdir()
    links = {"data": "../../data", ".venv": "../../venv", "deep/link": home / "other", "private": home / "other"}
    for name, target in links.items():
        (project / name).symlink_to(target)
    (project / ".zmeshignore").write_text("private")
    share = settings.describe([home / ".hidden"], [str(project)])
    assert [*share.roots] == [str(home / name) for name in ("work/project", "data", ".hidden")]
    assert share.named == [str(home / ".hidden")]


@pytest.mark.parametrize(("named", "hidden"), [([], 2), (["work/project"], 1), (["work"], 0)])
def test_secrets_are_hidden_outside_the_named_directories(home, named, hidden):
    rules = settings.rules_of(str(home / "work"), [str(home / name) for name in named])
    paths = [str(home / name)[1:] for name in ("work/.env", "work/project/.env.local", "work/.environment")]
    assert [rules.matches(path, is_directory=False) for path in paths] == [hidden > 0, hidden > 1, False]
