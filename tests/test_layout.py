"""The architecture, as tests: which module may import which, what the core may use, and what an import costs."""

import ast
import functools
import graphlib
import pathlib
import re
import subprocess
import sys

import zmesh
from zmesh._wire.messages import MESSAGES

ROOT = pathlib.Path(__file__).resolve().parent.parent
FILES = {
    ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): path
    for top in ("zmesh", "cli", "tests/sim")
    for path in sorted(ROOT.glob(f"{top}/**/*.py"))
}

# Lowest first: a package may import itself and those listed before it. The longest matching name counts.
RANKS = (
    "zmesh._version",
    "zmesh._moved",
    "zmesh.exceptions",
    "zmesh._system",
    "zmesh._base",
    "zmesh.cloudpickle",
    "zmesh._wire",
    "zmesh._core",
    "zmesh._core.scheduling",
    "zmesh._core.store",
    "zmesh._core.links",
    "zmesh._core.members",
    "zmesh._core.groups",
    "zmesh._core.objects",
    "zmesh._core.tasks",
    "zmesh._core.actors",
    "zmesh._core.pools",
    "zmesh._core.output",
    "zmesh._core.waiting",
    "zmesh._core.monitoring",
    "zmesh._core.autoscaling",
    "zmesh._core.roles",
    "zmesh._options",
    "zmesh._runtime",
    "zmesh._runtime.host",
    "zmesh._runtime.share",
    "zmesh._runtime.program",
    "zmesh._runtime.files",
    "zmesh._runtime.values",
    "zmesh.stored",
    "zmesh._runtime.store",
    "zmesh._runtime.network",
    "zmesh._runtime.output",
    "zmesh._runtime.reactor",
    "zmesh._runtime.session",
    "zmesh._runtime.monitoring",
    "zmesh._runtime.connect",
    "zmesh._runtime.worker",
    "zmesh._runtime.autoscaling",
    "zmesh._runtime.node",
    "zmesh._runtime.local",
    "zmesh._types",
    "zmesh._api",
    "zmesh._runs.durability",
    "zmesh._runs.network",
    "zmesh._runs.scratch",
    "zmesh._runs.storage",
    "zmesh._memo",
    "zmesh.dag",
    "zmesh.actor",
    "zmesh.remote_function",
    "zmesh._parallel",
    "zmesh.runtime_context",
    "zmesh._dashboard.process",
    "zmesh.lifecycle",
    "zmesh.keys",
    "zmesh.hosts",
    "zmesh.pools",
    "zmesh.testing",
    "zmesh.watch",
    "zmesh.util",
    "zmesh._launch",
    "zmesh._replication",
    "zmesh._jobs",
    "zmesh._detached",
    "zmesh.job_submission",
    "zmesh.serve",
    "zmesh._runs",
    "zmesh.tune",
    "zmesh.train",
    "zmesh.air",
    "zmesh.data",
    "zmesh.rl",
    "zmesh.as_ray",
    "zmesh._dashboard",
    "zmesh",
    "zmesh._install",
    "tests.sim",
    "cli",
)
UPWARDS = {  # {(importer, what it imports from above): why}
    **{
        ("zmesh._runtime.node.start", f"cli.map.jobs.{name}"): "preloaded for all workers"
        for name in ("lines", "shell", "worker")
    },
    ("zmesh.actor", "zmesh._types"): "types only",
    ("zmesh.as_ray.site.ray", "zmesh"): "checks that no directory hides the package",
}
CYCLES = {  # {why: {module: its lazy or TYPE_CHECKING imports that may close a cycle}}
    "public classes that return or contain each other": {
        "data.grouped": ["data.dataset"],
        "data.iterator": ["data.dataset"],
        "tune.search._samplers": ["tune.search.sample"],
        "util.placement_group": ["util.scheduling_strategies"],
    },
    "a part that is annotated with, or created by, the object that it serves": {
        "_wire.messages.monitoring": ["_wire.rows"],
        "tune.reporting": ["tune._execution.session"],
        **{
            f"tune.schedulers.{name}": ["tune._study"]
            for name in ("async_hyperband", "hyperband", "median_stopping_rule", "pbt", "scheduler")
        },
    },
}
# What libraries may import: the public API, the modules that implement it, and shared helpers.
PUBLIC = (
    "zmesh",
    *(f"zmesh.{name}" for name in ("_api", "_base", "_options", "_parallel", "_system", "_types", "_version")),
    *(
        f"zmesh.{name}"
        for name in ("_dashboard.process", "_runtime.session.object_ref", "actor", "exceptions", "hosts")
    ),
    *(f"zmesh.{name}" for name in ("keys", "lifecycle", "pools", "remote_function", "runtime_context", "stored")),
    *(f"zmesh.{name}" for name in ("testing", "util", "watch")),
)
MAY_IMPORT = {  # {package: the only packages it may import}
    "zmesh._core": (
        *("zmesh._base.bounded", "zmesh._base.dataclass", "zmesh._base.own_work", "zmesh._version"),
        *("zmesh._core", "zmesh.exceptions", "zmesh._wire"),
    ),
    "zmesh.util": (
        *PUBLIC,
        *("zmesh._memo.folder", "zmesh._wire.constraints", "zmesh._runtime.values.serialization"),
        *("zmesh._runs.network", "zmesh._runs.scratch"),
    ),
    "zmesh._replication": (*PUBLIC, "zmesh._replication"),
    "zmesh._jobs": (*PUBLIC, "zmesh._jobs", "zmesh._replication"),
    "zmesh.job_submission": (*PUBLIC, "zmesh._jobs"),
    "zmesh._runs": (*PUBLIC, "zmesh._runs"),
    "zmesh.watch": (*PUBLIC, "zmesh.watch", "zmesh._wire.rows", "zmesh._wire.runs"),
    "zmesh.serve": (*PUBLIC, "zmesh.serve"),
    "zmesh.tune": (*PUBLIC, "zmesh._memo.calls", "zmesh._runs", "zmesh.tune"),
    "zmesh.train": (*PUBLIC, "zmesh._runs", "zmesh.tune", "zmesh.train"),
    "zmesh.air": ("zmesh.air", "zmesh._runs", "zmesh.train"),
    "zmesh.data": (*PUBLIC, "zmesh.cloudpickle", "zmesh.data", "zmesh.train.torch"),
    "zmesh.rl": (*PUBLIC, "zmesh._runs", "zmesh.tune", "zmesh.train", "zmesh.rl"),
    "zmesh._dashboard": (*PUBLIC, "zmesh._dashboard", "zmesh._runtime.host.processes"),
    "cli": (
        *(
            *PUBLIC,
            "zmesh._base.dataclass",
            "zmesh.as_ray",
            "zmesh.job_submission",
            "zmesh._install",
            "zmesh._jobs",
            "zmesh._launch",
            "zmesh._memo.usage",
            "cli",
            "zmesh.serve",
            "zmesh._dashboard",
        ),
    ),
    "tests.sim": (
        *("tests.sim", "zmesh._base.dataclass", "zmesh._version", "zmesh._core", "zmesh.exceptions", "zmesh._wire"),
        "zmesh._runtime.node.table_sizes",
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
            assert node.level == 0 or module.startswith("cli."), f"{module}: relative import"
            base = module.rsplit(".", node.level)[0] if node.level else ""
            source = f"{base}.{node.module}".strip(".")
            names = [f"{source}.{alias.name}" for alias in node.names]
            found += [name if name in FILES else source for name in names]
    return found


def imports(module):
    """Return every module imported at any depth: a lazy or TYPE_CHECKING import is still a dependency."""
    return [name.replace("zmesh_cli", "cli") for name in imported_by(module, ast.walk(tree_of(module)))]


def rank_of(module):
    return RANKS.index(max((package for package in RANKS if within(module, package)), key=len))


def is_allowed(module, allowed):
    return any(module == one or (one != "zmesh" and within(module, one)) for one in allowed)


def test_imports_follow_the_ranks():
    offenders = []
    for module in FILES:
        allow_lists = [allowed for package, allowed in MAY_IMPORT.items() if within(module, package)]
        for name in imports(module):
            if within(name, "zmq") and not within(module, "zmesh._runtime.network"):
                offenders.append(f"{module} imports zmq outside zmesh._runtime.network")
            if name.split(".")[0] not in ("zmesh", "cli", "tests"):
                continue
            if rank_of(name) > rank_of(module) and (module, name) not in UPWARDS:
                offenders.append(f"{module} imports {name}, which ranks higher")
            if not all(is_allowed(name, allowed) for allowed in allow_lists):
                offenders.append(f"{module} imports {name}, which MAY_IMPORT does not allow")
    assert not offenders, "\n".join(offenders)


def test_libraries_do_not_use_the_session():
    """They use zmesh/_api/internal.py instead."""
    libraries = [f"zmesh.{name}" for name in ("data", "tune", "train", "serve", "rl", "_jobs", "_runs")]
    offenders = [
        f"{module}:{node.lineno}"
        for module in FILES
        if is_allowed(module, libraries)
        for node in ast.walk(tree_of(module))
        if isinstance(node, ast.Attribute | ast.Assign) and ast.unparse(node.value).endswith("auto_init()")
    ]
    assert offenders == []


def test_nothing_draws_from_the_global_random_generators():
    """They belong to the program, whose seeded results must not depend on what zmesh does."""
    numpy_classes = "BitGenerator|Generator|MT19937|PCG64|RandomState|SeedSequence|default_rng|get_bit_generator"
    draws = re.compile(
        r"random\.(?!(Random|SystemRandom|getstate|setstate|seed|_urandom)\b)\w+"
        rf"|(np|numpy)[._]random\.(?!({numpy_classes}|set_bit_generator|[gs]et_state|seed)\b)\w+"
        r"|torch\.(rand\w*|normal|multinomial|bernoulli)(?<!random)"
    )
    # These seed or restore them, or draw a missing seed from them, which programs rely on to be reproducible.
    exempt = (
        "zmesh._runtime.program.generators",
        "zmesh.data._engine.operators.exchange",
        "zmesh.rl",
        "zmesh.tune",
        "zmesh.train",
    )
    offenders = []
    for module in (module for module in FILES if not is_allowed(module, exempt)):
        for node in ast.walk(tree_of(module)):
            if isinstance(node, ast.ImportFrom):
                names = [f"{node.module}.{alias.name}" for alias in node.names]
            else:
                names = [ast.unparse(node)] if isinstance(node, ast.Attribute) else []
            offenders += [f"{module}: {name}" for name in names if draws.fullmatch(name)]
    assert offenders == []


def test_there_are_no_import_cycles_at_load():
    graph = {
        module: [name for name in imported_by(module, tree_of(module).body) if name in FILES and name != module]
        for module in FILES
    }
    assert sorted(graphlib.TopologicalSorter(graph).static_order()) == sorted(FILES)


def test_there_are_no_import_cycles_except_the_known_ones():
    """Lazy and TYPE_CHECKING imports count too."""
    graph = {module: {name for name in imports(module) if name in FILES and name != module} for module in FILES}
    for allowed in CYCLES.values():
        for module, names in allowed.items():
            for name in names:
                graph[f"zmesh.{module}"].remove(f"zmesh.{name}")
    graphlib.TopologicalSorter(graph).prepare()  # raises CycleError


def test_every_module_of_the_data_engine_is_in_a_folder():
    assert [path.name for path in ROOT.glob("zmesh/data/_engine/*.py")] == ["__init__.py"]


def test_values_rebinds_no_module_globals():
    """Its state belongs in containers and in the attributes of objects."""
    modules = [module for module in FILES if within(module, "zmesh._runtime.values")]
    assert [module for module in modules for node in ast.walk(tree_of(module)) if isinstance(node, ast.Global)] == []


def test_only_register_serializer_adds_to_copyreg():
    assert [module for module, path in FILES.items() if "copyreg.pickle(" in path.read_text()] == [
        "zmesh.util.serialization"
    ]


def test_core_does_no_io_and_is_deterministic():
    offenders = []
    for module in (module for module in FILES if within(module, "zmesh._core")):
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
    """The core decides what a message means; the runtime only builds messages and passes them on."""
    messages = {cls.__name__ for cls in MESSAGES.values()}
    offenders = []
    for module in (module for module in FILES if within(module, "zmesh._runtime")):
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
    "zmesh.rl.algorithm": ("gymnasium", "torch"),  # a stored study names its configs and trainables
    # `zmesh status` and `zmesh map` must start quickly, and most programs are never monitored and log nothing.
    "zmesh_cli.main, zmesh._runtime.connect.driver": (
        *HEAVY,
        *(
            "traceback",
            "zmesh.watch",
            "zmesh._dashboard",
            "zmesh._runtime.monitoring",
            "zmesh._core.monitoring.client_reports",
        ),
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
