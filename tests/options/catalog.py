"""Enumerates the options of the public API, and finds the tests that set each.

An option is a parameter with a default, or a key of a dict of settings. One that several functions share, through a
TypedDict or a base class, is listed once, under the name of what defines it.
"""

import ast
import collections
import enum
import functools
import importlib
import inspect
import pathlib
import re
from typing import NamedTuple

from zmesh._base.ray_variants import _RayAttribute
from zmesh._options import actors, environments, init, tasks
from zmesh.data import DataContext
from zmesh.serve import schema

ROOT = pathlib.Path(__file__).parents[2]
# zmesh creates these and calls these hooks, so their parameters are not for users to set.
NOT_OPTIONS = re.compile(
    r"(ActorClass|AsyncResult|DeploymentHandle|\w*Node|Expr|MaterializedDataset|Result|ResultGrid|Trial|JobDetails"
    r"|HostResult|Replica\w+|Trainable"
    r"|DeploymentStatusOverview|WriteContext|Metric|where|with_columns|parse_address|create_owned_group"
    r"|Checkpoint\.(shared|own)|Callback\.setup|\w+\.(on_\w+|log_trial_end|get_read_tasks|should_report))"
)
REMOTE, DEPLOY = {"remote", "options"}, {"deployment", "options", "run", "DeploymentOptions"}
SEARCH = {"minimize", "maximize", "run"}
# {owner: the other functions that take its options by keyword or in a dict}
ALSO_TAKEN_BY = {
    "DeploymentOptions": DEPLOY,
    "AutoscalingConfig": DEPLOY,
    "LoggingConfig": DEPLOY,
    "HTTPOptions": {"start", "serving"},
    "ExecutionResources": {"copy"},
    "FileBasedDatasource": {"Numbers", "rows"},  # a subclass in its tests, and their helper
    "TuneConfig": SEARCH,
    "RunConfig": SEARCH,
    "init": {"mesh", "start"},
}


class Option(NamedTuple):
    name: str
    callers: set  # the names by which tests call its owner
    position: int | None
    function: object  # of which it is a parameter, or None


def documented():
    """Yield (name, object) for the API reference. RL has its own enumeration, in tests/rl/test_options.py."""
    page = (ROOT / "docs/reference/api.md").read_text()
    for kind, path in re.findall(r"\.\. auto(module|class|function):: (\S+)", page):
        if path.startswith("zmesh.rl") or path.endswith(".keras"):  # CI has no Keras
            continue
        if path.startswith("zmesh.train.") and not has_defaults(path):  # importing a framework takes seconds
            continue
        parent, _, name = (path, "", "") if kind == "module" else path.rpartition(".")
        module = importlib.import_module(parent or "zmesh")
        own = [key for key, value in vars(module).items() if getattr(value, "__module__", "") == parent]
        yield from ((key, getattr(module, key)) for key in ([name] if name else getattr(module, "__all__", own)))


def has_defaults(module):
    path = ROOT / module.replace(".", "/")
    nodes = ast.walk(parsed(path / "__init__.py" if path.is_dir() else path.with_suffix(".py")))
    return any(
        isinstance(node, ast.AnnAssign) or getattr(node, "defaults", None) or getattr(node, "kw_defaults", None)
        for node in nodes
    )


def functions():
    for name, value in documented():
        if name.startswith("_"):
            continue
        if not inspect.isclass(value):
            yield name, value
        elif not issubclass(value, enum.Enum | BaseException):
            yield name, value.__init__
            yield from ((key, member) for key, member in inspect.getmembers(value) if not key.startswith("_"))


def typed_keys(name):
    """Yield (class, key) for a TypedDict in a `_types.py`, including its bases."""
    for path in ROOT.glob("zmesh/[a-z]*/_types.py"):
        for node in parsed(path).body:
            if isinstance(node, ast.ClassDef) and node.name == name:
                yield from ((name, item.target.id) for item in node.body if isinstance(item, ast.AnnAssign))
                for base in node.bases:
                    yield from typed_keys(ast.unparse(base))


@functools.cache
def options():
    """Return {"owner(option)": Option}."""
    found = {}

    def add(owner, name, callers, position=None, function=None):
        found.setdefault(f"{owner}({name})", Option(name, set(), position, function)).callers.update(callers)

    for caller, function in functions():
        if not inspect.isroutine(function) or not str(getattr(function, "__module__", "")).startswith("zmesh"):
            continue
        if isinstance(function, _RayAttribute | functools.cached_property):  # `isroutine` takes these for methods
            continue
        owner = function.__qualname__.removesuffix(".__init__")
        if NOT_OPTIONS.fullmatch(owner):
            continue
        parameters = [value for name, value in inspect.signature(function).parameters.items() if name != "self"]
        for position, parameter in enumerate(parameters):
            if parameter.kind is parameter.VAR_KEYWORD and function.__module__.startswith("zmesh.data"):
                for cls, key in typed_keys(re.findall(r"\w+", str(parameter.annotation))[-1]):
                    add(cls, key, {caller})
            elif parameter.default is not parameter.empty and not re.fullmatch("_.*|function", parameter.name):
                callers = {caller, *ALSO_TAKEN_BY.get(owner, ())}
                add(
                    owner,
                    parameter.name,
                    callers,
                    None if parameter.kind is parameter.KEYWORD_ONLY else position,
                    function,
                )
    for owner, names, callers in [
        ("task", [*tasks.VALID, *tasks._WITHOUT_EFFECT], REMOTE),
        ("actor", actors.VALID, REMOTE),
        ("method", actors.VALID_METHOD_OPTIONS, {"method", "options"}),
        ("init", [name for name, (values, _) in init._UNSUPPORTED_RAY_SETTINGS.items() if len(values) > 1], {"init"}),
        (
            "runtime_env",
            [*environments.KEYS, *environments._PACKAGE_KEYS, "excludes", "uv", "config"],
            {*REMOTE, "init", "check"},
        ),
        ("DeploymentOptions", [key for _, key in typed_keys("DeploymentKeywords")], DEPLOY),
        ("DeploymentHandle.options", ["stream", *(key for _, key in typed_keys("HandleKeywords"))], {"options"}),
        ("start", [key for _, key in typed_keys("StartKeywords")], {"start"}),
        ("config_file", [*schema._FILE_KEYS, *schema._APPLICATION_KEYS, *schema._IGNORED], {"read"}),
        ("DataContext", [name for name in vars(DataContext()) if name[0] != "_"], {"get_current"}),
    ]:
        for name in names:
            add(owner, name, callers)
    return found


@functools.cache
def parsed(path):
    return ast.parse(path.read_text())


def walk(node):
    """Like `ast.walk`, without the blocks that only check that a value is rejected."""
    if isinstance(node, ast.With) and re.search(r"raises\(\S*(Config|Argument)Error", ast.unparse(node.items[0])):
        return
    if isinstance(node, ast.FunctionDef) and len(node.body) == 1 and not any(walk(node.body[0])):
        return  # its parameters are rejected values too
    yield node
    for child in ast.iter_child_nodes(node):
        yield from walk(child)


def last_name(node):
    return getattr(node, "attr", None) or getattr(node, "id", None)


@functools.cache
def settings():
    """Return {(function, keyword or position): the test files that pass it}.

    Keywords that reach a function indirectly, in a dict or through a helper, count within one top-level statement.
    """
    found = collections.defaultdict(set)
    for path in ROOT.glob("tests/**/*.py"):
        if path.parts[len(ROOT.parts) + 1] in ("types", "core", "sim", "wire", "rl", "releases") or path.samefile(
            __file__
        ):
            continue
        body = ast.parse(path.read_text()).body
        helpers = {node.name: node for node in body if isinstance(node, ast.FunctionDef) and node.args.kwarg}
        for statement in body:
            nodes = list(walk(statement))
            calls = [node for node in nodes if isinstance(node, ast.Call)]
            keys = {
                key.value
                for node in nodes
                if isinstance(node, ast.Dict)
                for key in node.keys
                if isinstance(key, ast.Constant) and isinstance(key.value, str)
            }
            keys |= {node.attr for node in nodes if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)}
            keys |= {
                getattr(name, "value", "")
                for call in calls
                if last_name(call.func) == "setattr"
                for name in call.args[1:2]
            }
            for call in calls:
                name, keywords = last_name(call.func), {keyword.arg for keyword in call.keywords}
                for key in (*keywords, *range(len(call.args)), *keys):
                    found[name, key].add(path)
                inner = [node for node in walk(helpers[name]) if isinstance(node, ast.Call)] if name in helpers else []
                if name == "each_matters":  # its first argument may be a lambda
                    inner = [node for node in walk(call.args[0]) if isinstance(node, ast.Call)]
                for target in (
                    *(node.func for node in inner),
                    *(call.args[:1] if inner or name in ("partial", "each_matters") else ()),
                ):
                    for key in keywords | keys:
                        found[last_name(target), key].add(path)
    return found


def files_that_set(option):
    uses = [(caller, option.name) for caller in option.callers]
    if option.position is not None:  # the functions in ALSO_TAKEN_BY have other parameters at that position
        others = ALSO_TAKEN_BY.get(owner := option.function.__qualname__.removesuffix(".__init__"), set()) - {owner}
        uses += [(caller, option.position) for caller in option.callers - others]
    return {path for use in uses for path in settings().get(use, ())}
