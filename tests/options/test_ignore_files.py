"""What an ignore file excludes is not packed. Git says what that is."""

import os
import random
import subprocess

import pytest

import zmesh
from tests.saved_as import saved_in_every_way
from zmesh._options import archives
from zmesh._options.ignore_files import IGNORE_FILES
from zmesh._runtime.files import modules
from zmesh._runtime.share import settings
from zmesh.exceptions import ConfigError

FILES = ["a", "b.log", "B.LOG", "#a#", "!a", "a b", "a ", "[a]", "a*", "a-1", "]", "a\\b", ".env"]
DIRECTORIES = ["", "d/", "d/d/", "d/e/", "e/", "e/a.d/", "[d]/"]
GLOBS = [
    "a", "d", "e", "*", "**", "***", "?", "*.log", "a*", "*a*", "a?b", "a b", "a\\ ", "\\#a#", "#a#", "\\!a", "\\[a]",
    "[a]", "[a-d]", "[!a]", "[^a-c]*", "[]]", "[!]]", "[d-a]", "a[-x]1", "a[x-]1", "a\\*", "a\\\\b", "[[:upper:]]*",
    "*[[:digit:][:space:]]", "d[/]a", "d[!x]a", "*.d", ".*", "[\\]a]", "\\[d\\]", "*.[lL][oO][gG]",
]  # fmt: skip


def make(root, files):
    for name, content in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(content if isinstance(content, bytes) else content.encode())


def packed(root):
    return {file.name for file in archives.files_of(str(root), module=False) if not file.name.endswith("ignore")}


def random_line(draw):
    path = "/".join([*draw.choices(["d", "e", "*", "**"], k=draw.choice([0, 0, 1, 2])), draw.choice(GLOBS)])
    return draw.choice(["", "", "!", "/", "!/"]) + path + draw.choice(["", "", "", "/", "  "])


@pytest.mark.parametrize("seed", range(20))
def test_the_same_files_are_excluded_as_by_git(tmp_path, seed):
    draw, names = random.Random(seed), [directory + name for directory in DIRECTORIES for name in FILES]
    make(tmp_path, dict.fromkeys(names, ""))
    alone = {"PATH": os.environ["PATH"], "GIT_CONFIG_GLOBAL": os.devnull, "GIT_CONFIG_NOSYSTEM": "1"}
    subprocess.run(["git", "init", "-q", "--template="], cwd=tmp_path, env=alone, check=True)
    for _ in range(30):
        rules = {
            f"{directory}.gitignore": "\n".join(random_line(draw) for _ in range(draw.randrange(6)))
            for directory in ("", "d/", "[d]/")
        }
        make(tmp_path, rules)
        asked = {"input": "\0".join(f"./{name}" for name in names), "capture_output": True, "text": True}
        done = subprocess.run(["git", "check-ignore", "-z", "--stdin"], cwd=tmp_path, env=alone, **asked)
        assert done.returncode in (0, 1), done.stderr
        assert packed(tmp_path) == set(names) - {name[2:] for name in done.stdout.split("\0")}, rules


@saved_in_every_way
@pytest.mark.parametrize("name", IGNORE_FILES)
def test_an_ignore_file_counts_however_it_was_saved(tmp_path, name, encode):
    make(tmp_path, dict.fromkeys(["main.py", "private.txt", "Schlüssel", "d/Schlu\u0308ssel", "#a#", "typed"], ""))
    make(tmp_path, {name: encode("private.txt\n# für uns\nSchlüssel\n  typed\t\n\\#a#\n")})
    assert packed(tmp_path) == {"main.py"}


def test_a_damaged_ignore_file_lets_nothing_travel(tmp_path):
    make(tmp_path, {"main.py": "", ".gitignore": "main.py".encode("utf-16")[:-1]})
    with pytest.raises(ConfigError, match=r"\.gitignore, line 1"):
        packed(tmp_path)
    assert sent_modules(tmp_path, ["main.py"]) == []


def test_a_zmeshignore_replaces_the_gitignore_files_below_it(tmp_path):
    make(tmp_path, dict.fromkeys(["a", "d/a", "d/b", "d/e/c", "d/e/f"], ""))
    make(tmp_path, {".gitignore": "a", "d/.zmeshignore": "f", "d/.gitignore": "b", "d/e/.gitignore": "c"})
    assert packed(tmp_path) == {"d/b", "d/e/c"}


def test_a_link_does_not_reveal_what_is_excluded(tmp_path):
    make(tmp_path, {"keys/a": "", "conf/secret": "", "conf/public": "", ".gitignore": "/keys\n/conf/secret"})
    for name, target in {"file": "keys/a", "directory": "keys", "alias": "conf"}.items():
        (tmp_path / name).symlink_to(target)
    assert {os.path.basename(name) for name in packed(tmp_path)} == {"public"}


def sent_modules(root, imported):
    names = {str(root / name): name.removesuffix(".py").replace("/", ".") for name in imported}
    selection = modules.Selection(settings.describe([], [str(root)]), [str(root)], names)
    return [os.path.relpath(file.path, root) for file in selection.files]


def test_only_imported_modules_travel_from_a_large_directory_and_excluded_ones_never(tmp_path, monkeypatch):
    make(tmp_path, {"a.py": "", "b.py": "", "local/keys.py": "", ".gitignore": "local/"})
    assert sent_modules(tmp_path, ["b.py", "local/keys.py"]) == ["a.py", "b.py"]
    monkeypatch.setattr(modules, "FILES_MAX", 0)
    assert sent_modules(tmp_path, ["b.py", "local/keys.py"]) == ["b.py"]


def test_a_rayignore_adds_to_the_gitignore(tmp_path):
    make(tmp_path, {"a": "", "b": "", "c": "", ".gitignore": "a", ".rayignore": "b\n.rayignore"})
    assert packed(tmp_path) == {"c"}


@pytest.mark.parametrize("ray_semantics", [False, True])
def test_tasks_lack_the_files_that_a_rayignore_lists(tmp_path, ray_semantics):
    make(tmp_path, {"data": "", ".rayignore": "data"})
    with zmesh.init("local", num_cpus=1, runtime_env={"working_dir": tmp_path}, ray_semantics=ray_semantics):
        assert not zmesh.get(zmesh.remote(os.path.exists).remote("data"))
