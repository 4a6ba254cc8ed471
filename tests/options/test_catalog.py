"""No option is silently ignored: each is set by a test, or warns, or is documented as unable to affect a result."""

import ast
import functools
import inspect
import re
import textwrap

import pytest

import zmesh.testing
from tests.options import catalog
from zmesh import data, serve, tune
from zmesh._options import environments
from zmesh.serve import schema


def documented(heading):
    """Return the options in the first column of a table of docs/reference/ray-api.md."""
    section = (catalog.ROOT / "docs/reference/ray-api.md").read_text().split(f"## {heading}\n")[1].split("\n## ")[0]
    cells = " ".join(re.findall(r"^\| (.*?) \|", section, re.MULTILINE))
    return {
        f"{owner}({name})" for owner, names in re.findall(r"`([\w.]+)\((.*?)\)`", cells) for name in names.split(", ")
    }


HARMLESS, WARNED = documented("Options that cannot affect a result"), documented("Options that log a warning")


@pytest.mark.slow  # it imports every framework
def test_each_option_is_tested_or_documented_as_ignored():
    options = catalog.options()
    assert not (HARMLESS | WARNED) - options.keys()
    untested = {key for key, option in options.items() if not catalog.files_that_set(option)} - HARMLESS - WARNED
    assert not untested, f"no test sets {sorted(untested)}"


@functools.cache
def attributes_read_in(package):
    """Return the attributes that a library reads, except where a class only validates or prints its own fields."""
    packages = ("_runs", "tune", "train") if package in ("_runs", "tune", "train") else (package,)
    paths = [path for name in packages for path in catalog.ROOT.glob(f"zmesh/{name}/**/*.py")]
    todo, attributes = [catalog.parsed(path) for path in paths or catalog.ROOT.glob("zmesh/**/*.py")], set()
    while todo:
        node = todo.pop()
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Load):
            attributes.add(node.attr)
        if getattr(node, "name", None) not in ("__post_init__", "__repr__"):
            todo += ast.iter_child_nodes(node)
    return attributes


@pytest.mark.slow  # it imports every framework
def test_each_option_is_read():
    """A test might set an option without depending on it. This finds those that no code even looks at."""
    unread = set()
    for key, option in catalog.options().items():
        if option.function is None:
            continue
        try:
            source = textwrap.dedent(inspect.getsource(option.function))
        except OSError:  # the constructor of a dataclass
            read = attributes_read_in(option.function.__module__.split(".")[1])
        else:
            read = {
                node.id
                for node in ast.walk(ast.parse(source))
                if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load)
            }
        if option.name not in read and "locals" not in read:
            unread.add(key)
    unread -= HARMLESS | WARNED
    assert not unread, f"nothing reads {sorted(unread)}"


def start_serve(**options):
    with pytest.raises(zmesh.exceptions.ConfigError, match="port"):  # so that nothing starts
        serve.start({"port": -1}, **options)


def limit_data(**limits):
    with zmesh.testing.mesh(), pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            data.DataContext.get_current().execution_options, "resource_limits", data.ExecutionResources(**limits)
        )
        data.range(1).take_all()


SETTERS = {
    "runtime_env": lambda name: environments.check(
        {name: {"eager_install": True}} if name == "config" else {"pip": {"packages": [], name: True}}
    ),
    "DeploymentOptions": lambda name: serve.deployment(len, **{name: 1}),
    "start": lambda name: start_serve(**{name: False}),
    "config_file": lambda name: schema.read({"applications": [{"import_path": "builtins:len"}], name: True}),
    "PopulationBasedTraining": lambda name: tune.schedulers.PopulationBasedTraining(
        custom_explore_fn=dict, **{name: False}
    ),
    "ExecutionResources": lambda name: limit_data(**{name: 1}),
}


@pytest.mark.parametrize("key", sorted(WARNED))
@pytest.mark.expects_warnings(
    "data.ignored_option", "runtime_env.ignored_option", "serve.ignored_option", "tune.ignored_option"
)
def test_an_ignored_option_warns(key, caplog):
    owner, name = key.rstrip(")").split("(")
    SETTERS[owner](name)
    assert re.search(f"{name.replace('_', '_?')}.* has no effect", caplog.text, re.IGNORECASE)
