"""The architecture, as tests: which module may import which, what core/ may use, and what an import costs."""

import ast
import functools
import graphlib
import pathlib
import subprocess
import sys

import zmesh
from zmesh.wire.messages import MESSAGES

ROOT = pathlib.Path(__file__).resolve().parent.parent
FILES = {
    ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): path
    for top in ("zmesh", "cli", "tests/sim")
    for path in sorted(ROOT.glob(f"{top}/**/*.py"))
}

# Lowest first: a package may import itself and those listed before it. The longest matching name counts.
RANKS = (
    "zmesh._version",
    "zmesh._dataclass",
    "zmesh._digest",
    "zmesh._linux",
    "zmesh._log",
    "zmesh._text",
    "zmesh.exceptions",
    "zmesh._urls",
    "zmesh._spreadsheets",
    "zmesh._formats",
    "zmesh._tracebacks",
    "zmesh.wire",
    "zmesh.core",
    "zmesh.core.scheduling",
    "zmesh.core.store",
    "zmesh.core.links",
    "zmesh.core.members",
    "zmesh.core.groups",
    "zmesh.core.objects",
    "zmesh.core.tasks",
    "zmesh.core.actors",
    "zmesh.core.output",
    "zmesh.core.waiting",
    "zmesh.core.watching",
    "zmesh.core.growth",
    "zmesh.core.roles",
    "zmesh.options",
    "zmesh.runtime",
    "zmesh.runtime.host",
    "zmesh.runtime.program",
    "zmesh.runtime.values",
    "zmesh.stored",
    "zmesh.runtime.store",
    "zmesh.runtime.network",
    "zmesh.runtime.output",
    "zmesh.runtime.reactor",
    "zmesh.object_ref",
    "zmesh.runtime.session",
    "zmesh.runtime.watching",
    "zmesh.runtime.connect",
    "zmesh.runtime.worker",
    "zmesh.runtime.growing",
    "zmesh.runtime.node",
    "zmesh.local",
    "zmesh.face_types",
    "zmesh.api",
    "zmesh.runs.storage",
    "zmesh.memo",
    "zmesh.cluster",
    "zmesh.observer",
    "zmesh.actor",
    "zmesh.remote_function",
    "zmesh.progress_bar",
    "zmesh.parallel_map",
    "zmesh.executor_map",
    "zmesh.executor_callables",
    "zmesh.executor",
    "zmesh.runtime_context",
    "zmesh.dashboard_process",
    "zmesh.lifecycle",
    "zmesh.keys",
    "zmesh.hosts",
    "zmesh.pools",
    "zmesh.testing",
    "zmesh.watch",
    "zmesh.util",
    "zmesh.jobs",
    "zmesh.job_submission",
    "zmesh.serve",
    "zmesh.runs",
    "zmesh.tune",
    "zmesh.train",
    "zmesh.air",
    "zmesh.data",
    "zmesh.rl",
    "zmesh.web",
    "zmesh",
    "tests.sim",
    "cli",
)
UPWARDS = {  # {(importer, what it imports from above): why}
    ("zmesh.object_ref", "zmesh.runtime.session.session"): "a ref that arrives in a value belongs to the session there",
    ("zmesh.actor", "zmesh.face_types"): "types only",
    ("zmesh.runtime.host.processes", "zmesh"): "where the package lies",
}
# The modules that users import.
PUBLIC = ("zmesh", *(f"zmesh.{name}" for name in (
    "_formats",  # shared by the libraries
    "_linux",  # stands for a part of the standard library
    "_text",  # shared by every reader of user files
    "_urls", "_spreadsheets",  # shared by the libraries
    "_tracebacks", "_version", "actor", "api", "cluster", "dashboard_process", "exceptions", "executor", "face_types",
    "hosts", "keys", "lifecycle", "object_ref", "observer", "options", "parallel_map", "pools", "progress_bar",
    "remote_function", "runtime_context", "stored", "testing", "util", "watch",
)))  # fmt: skip
MAY_IMPORT = {  # {package: the only packages it may import}
    "zmesh.core": ("zmesh._dataclass", "zmesh._version", "zmesh.core", "zmesh.exceptions", "zmesh.wire"),
    "zmesh.util": (
        *PUBLIC,
        *("zmesh.executor_map", "zmesh.memo.folder", "zmesh.wire.constraints", "zmesh.runtime.values.serialization"),
    ),
    "zmesh.jobs": (*PUBLIC, "zmesh.jobs"),
    "zmesh.job_submission": (*PUBLIC, "zmesh.jobs"),
    "zmesh.runs": (*PUBLIC, "zmesh.runs"),
    "zmesh.watch": (*PUBLIC, "zmesh.watch", "zmesh.wire.runs"),
    "zmesh.serve": (
        *(*PUBLIC, "zmesh.runtime.host.processes", "zmesh.runtime.host.time_slices", "zmesh.runtime.program.preload"),
        *("zmesh.runtime.values.serialization", "zmesh.serve"),
    ),
    "zmesh.tune": (
        *(*PUBLIC, "zmesh.runs", "zmesh.tune"),
        *("zmesh.runtime.program.generators", "zmesh.runtime.values.definitions"),  # each trial starts afresh
    ),
    "zmesh.train": (*PUBLIC, "zmesh.runs", "zmesh.tune", "zmesh.train"),
    "zmesh.air": ("zmesh.air", "zmesh.runs", "zmesh.train"),
    "zmesh.data": (*PUBLIC, "zmesh.data", "zmesh.train.torch"),
    "zmesh.rl": (*PUBLIC, "zmesh.runs", "zmesh.tune", "zmesh.rl"),
    "zmesh.web": (*PUBLIC, "zmesh.web"),
    "cli": (
        *(*PUBLIC, "zmesh._dataclass", "zmesh.jobs", "zmesh.memo.kept", "cli", "zmesh.serve", "zmesh.web"),
        *("zmesh.runtime.host.handover", "zmesh.runtime.host.processes"),  # for stand-ins
    ),
    "tests.sim": (
        *("tests.sim", "zmesh._dataclass", "zmesh._version", "zmesh.core", "zmesh.exceptions", "zmesh.wire"),
        "zmesh.runtime.node.table_sizes",
    ),
}
CORE_STDLIB = (
    "bisect",
    "collections",
    "dataclasses",
    "enum",
    "heapq",
    "itertools",
    "math",
    "random",
    "typing",
    "weakref",
)


def within(module, package):
    return f"{module}.".startswith(f"{package}.")


@functools.cache
def tree_of(module):
    return ast.parse(FILES[module].read_text())


def imported_by(module, nodes):
    """Return the modules that the import statements among `nodes` name."""
    found = []
    for node in nodes:
        if isinstance(node, ast.Import):
            found += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            # cli/ is installed as zmesh_cli, so it imports its own modules by relative name.
            assert node.level == 0 or (node.level == 1 and module.startswith("cli.")), f"{module}: relative import"
            base = module.rpartition(".")[0] if node.level else ""
            source = f"{base}.{node.module}".strip(".")
            names = [f"{source}.{alias.name}" for alias in node.names]
            found += [name if name in FILES else source for name in names]
    return found


def imports(module):
    """Return every module imported at any depth: a lazy or TYPE_CHECKING import is still a dependency."""
    return imported_by(module, ast.walk(tree_of(module)))


def rank_of(module):
    return RANKS.index(max((package for package in RANKS if within(module, package)), key=len))


def is_allowed(module, allowed):
    return any(module == one or (one != "zmesh" and within(module, one)) for one in allowed)


def test_imports_follow_the_ranks():
    offenders = []
    for module in FILES:
        allow_lists = [allowed for package, allowed in MAY_IMPORT.items() if within(module, package)]
        for name in imports(module):
            if within(name, "zmq") and not within(module, "zmesh.runtime.network"):
                offenders.append(f"{module} imports zmq outside zmesh.runtime.network")
            if name.split(".")[0] not in ("zmesh", "cli", "tests"):
                continue
            if rank_of(name) > rank_of(module) and (module, name) not in UPWARDS:
                offenders.append(f"{module} imports {name}, which ranks higher")
            if not all(is_allowed(name, allowed) for allowed in allow_lists):
                offenders.append(f"{module} imports {name}, which MAY_IMPORT does not allow")
    assert not offenders, "\n".join(offenders)


def test_there_are_no_import_cycles_at_load():
    graph = {
        module: [name for name in imported_by(module, tree_of(module).body) if name in FILES and name != module]
        for module in FILES
    }
    assert sorted(graphlib.TopologicalSorter(graph).static_order()) == sorted(FILES)


def test_core_does_no_io_and_is_deterministic():
    offenders = []
    for module in (module for module in FILES if within(module, "zmesh.core")):
        offenders += [
            f"{module} imports {n}" for n in imports(module) if n.split(".")[0] not in (*CORE_STDLIB, "zmesh")
        ]
        for node in ast.walk(tree_of(module)):
            if isinstance(node, ast.Set | ast.SetComp) or getattr(node, "id", None) in ("set", "frozenset"):
                offenders.append(f"{module}:{node.lineno}: the order of a set depends on the hash seed; use a dict")
            if (
                isinstance(node, ast.Attribute)
                and getattr(node.value, "id", None) == "random"
                and node.attr != "Random"
            ):
                offenders.append(f"{module}:{node.lineno}: use the injected random generator")
    assert not offenders, "\n".join(offenders)


def test_runtime_never_branches_on_the_type_of_a_message():
    """core/ decides what a message means; runtime/ only builds messages and passes them on."""
    messages = {cls.__name__ for cls in MESSAGES.values()}
    offenders = []
    for module in (module for module in FILES if within(module, "zmesh.runtime")):
        for node in ast.walk(tree_of(module)):
            tested = set()
            if isinstance(node, ast.Call) and getattr(node.func, "id", None) in ("isinstance", "issubclass"):
                tested = {part.id for part in ast.walk(node.args[1]) if isinstance(part, ast.Name)}
            elif isinstance(node, ast.MatchClass):
                tested = {ast.unparse(node.cls).split(".")[-1]}
            elif isinstance(node, ast.Dict):
                tested = {key.id for key in node.keys if isinstance(key, ast.Name)}
            if tested & messages or (isinstance(node, ast.Compare) and "type(message)" in ast.unparse(node)):
                offenders.append(f"{module}:{node.lineno}")
    assert not offenders, "\n".join(offenders)


def test_there_is_no_named_shared_memory_no_pickle_socket_and_no_wildcard_bind():
    unsafe = ("recv_pyobj", "send_pyobj", "shared_memory", "/dev/shm", "tcp://*", "0.0.0.0")
    sources = {module: path.read_text() for module, path in FILES.items() if not within(module, "tests")}
    assert [f"{module}: {word}" for module, text in sources.items() for word in unsafe if word in text] == []


HEAVY = ("asyncio", "cloudpickle", "concurrent", "logging", "numpy", "subprocess")
NOT_LOADED_BY = {  # {what is imported: what that must not load}
    "zmesh": (*HEAVY, "ctypes", "inspect", "lz4", "msgpack", "multiprocessing", "socket", "tempfile", "zmq"),
    # `zmesh status` and `zmesh map` must start quickly, and most programs are never monitored and log nothing.
    "zmesh_cli.main, zmesh.runtime.connect.driver": (
        *HEAVY,
        *("traceback", "zmesh.watch", "zmesh.web", "zmesh.runtime.watching", "zmesh.core.watching.client_answers"),
    ),
}


def test_imports_load_nothing_heavy():
    offenders = []
    for modules, heavy in NOT_LOADED_BY.items():
        flags = ["-S"] if modules == "zmesh" else []  # .pth files may import some of these themselves
        command = [sys.executable, *flags, "-c", f"import sys, {modules}; print(*sys.modules)"]
        loaded = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True, timeout=60).stdout
        offenders += [f"import {modules} loads {name}" for name in loaded.split() if name.startswith(heavy)]
    assert not offenders, "\n".join(offenders)


def test_every_exported_name_exists():
    assert [name for name in zmesh.__all__ if getattr(zmesh, name, None) is None] == []
