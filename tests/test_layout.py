"""The rules of the house, as tests: who may import whom, what core/ may touch, how long things get."""

import ast
import configparser
import functools
import graphlib
import io
import pathlib
import re
import subprocess
import sys
import tokenize

import pytest

from zmesh.wire.messages import MESSAGES

ROOT = pathlib.Path(__file__).resolve().parent.parent
FILES = sorted(path for top in ("zmesh", "cli", "tests/sim") for path in ROOT.glob(f"{top}/**/*.py"))

# From the ground up: a room may import those before it, and itself. The longest name that fits a module counts.
RANKS = (
    "zmesh._version",
    "zmesh._dataclass",
    "zmesh._digest",
    "zmesh._linux",
    "zmesh._log",
    "zmesh.exceptions",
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
# What users import, and nothing behind it.
FACE = ("zmesh", *(f"zmesh.{name}" for name in (
    "_linux",  # stands for a part of the standard library
    "_tracebacks", "_version", "actor", "api", "cluster", "dashboard_process", "exceptions", "executor", "face_types",
    "hosts", "keys", "lifecycle", "object_ref", "observer", "options", "parallel_map", "pools", "progress_bar",
    "remote_function", "runtime_context", "testing", "util", "watch",
)))  # fmt: skip
MAY_IMPORT = {  # {room: the only rooms it knows}
    "zmesh.core": ("zmesh._dataclass", "zmesh.core", "zmesh.exceptions", "zmesh.wire"),
    "zmesh.util": (
        *FACE,
        *("zmesh.executor_map", "zmesh.memo.folder", "zmesh.wire.constraints", "zmesh.runtime.values.serialization"),
    ),
    "zmesh.jobs": (*FACE, "zmesh.jobs"),
    "zmesh.job_submission": (*FACE, "zmesh.jobs"),
    "zmesh.runs": (*FACE, "zmesh.runs"),
    "zmesh.watch": (*FACE, "zmesh.watch", "zmesh.wire.runs"),
    "zmesh.serve": (
        *(*FACE, "zmesh.runtime.host.processes", "zmesh.runtime.host.time_slices", "zmesh.runtime.program.preload"),
        *("zmesh.runtime.values.serialization", "zmesh.serve"),
    ),
    "zmesh.tune": (*FACE, "zmesh.runs", "zmesh.tune"),
    "zmesh.train": (*FACE, "zmesh.runs", "zmesh.tune", "zmesh.train"),
    "zmesh.air": ("zmesh.air", "zmesh.runs", "zmesh.train"),
    "zmesh.data": (*FACE, "zmesh.data", "zmesh.train.torch"),
    "zmesh.rl": (*FACE, "zmesh.runs", "zmesh.tune", "zmesh.rl"),
    "zmesh.web": (*FACE, "zmesh.web"),
    "cli": (
        *(*FACE, "zmesh._dataclass", "zmesh.jobs", "zmesh.memo.kept", "cli", "zmesh.serve", "zmesh.web"),
        *("zmesh.runtime.host.handover", "zmesh.runtime.host.processes"),  # for stand-ins
    ),
    "tests.sim": (
        *("tests.sim", "zmesh._dataclass", "zmesh.core", "zmesh.exceptions", "zmesh.wire"),
        "zmesh.runtime.node.table_sizes",
    ),
}
HOMES = {  # {foreign module: the files that know it}
    "zmq": (
        "zmesh.runtime.network.local_sockets",
        "zmesh.runtime.network.mesh_sockets",
        "zmesh.runtime.network.guest_sockets",
        "zmesh.runtime.network.direct_sockets",
        "zmesh.runtime.network.curve",
        "zmesh.runtime.network.accept_guard",
        "zmesh.runtime.network.bulk",
    ),
    "mmap": (
        "zmesh.runs.spares",  # for huge pages, and to copy files
        "zmesh.serve.running.board",
        "zmesh.runtime.store.client",
        "zmesh.runtime.store.mappings",
        "zmesh.runtime.worker.blackbox",
        "zmesh.runtime.watching.recorder",
        "zmesh.runtime.network.bulk",
    ),
    "lz4": ("zmesh.runtime.network.bulk", "zmesh.runtime.store.spill_files"),
    "pickle": (  # the last of them says with PickleBuffer that bytes need no copy
        "zmesh.exceptions",  # for a class
        *("zmesh.runs.checkpoints", "zmesh.tune.record.study_file"),
        *(f"zmesh.runtime.values.{name}" for name in ("serialization", "main_module", "by_value")),
        "cli.map.plan",
    ),
    "cloudpickle": (
        "zmesh.cloudpickle",
        *("zmesh.runtime.values.by_value", "zmesh.tune.record.study_file", "zmesh.tune.search.searcher"),
        "zmesh.data.engine.blocks",
    ),
    "numpy": (
        "zmesh.runtime.values.serialization",
        "zmesh.runtime.store.client",
        "zmesh.runtime.store.mappings",
        "zmesh.runs.checkpoints",  # arrays are read as copies
        "zmesh.tune.search.basic_variant",
        "zmesh.data.engine.kernels",
        *(f"zmesh.data.{name}" for name in ("columns", "iterator", "sources")),
        *(f"zmesh.data.engine.{name}" for name in ("blocks", "exchange", "formats.files", "formats.sinks", "joins")),
        "zmesh.data.engine.imports.without_pandas",
        *(f"zmesh.rl.{name}" for name in ("algorithm", "envs", "module", "runner", "runners", "show", "state")),
        *(
            f"zmesh.rl.learners.{name}"
            for name in (
                "distributions",
                "dqn",
                "filter",
                "fragment",
                "nets",
                "policy",
                "ppo",
                "replay",
                "sac",
                "values",
            )
        ),
        *("zmesh.rl.learners.actor_critic", "zmesh.rl.learners.appo"),
        *(f"zmesh.rl.agents.{name}" for name in ("runner", "team")),
        *(f"zmesh.rl.pytorch.{name}" for name in ("actor_critic", "modules")),
        *(f"zmesh.rl.vector.{name}" for name in ("sb3", "vec")),
    ),
    "polars": (),  # zmesh.data.engine.kernels and .joins know it, and have it imported when it is first used
    "subprocess": ("zmesh.runtime.host.processes", "zmesh.runtime.host.ssh", "zmesh.runtime.worker.environments"),
    "msgpack": (
        "zmesh.wire.codec",
        "zmesh.runtime.store.client",
        "zmesh.runtime.store.server",
        "zmesh.runtime.worker.forkserver",
        "zmesh.runtime.values.task_errors",
        "cli.map.jobs.task",
    ),
    "multiprocessing": ("zmesh.executor", "zmesh.util.multiprocessing"),  # the key of its managers, and its errors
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


def module_of(path: pathlib.Path) -> str:
    return ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")


MODULES = {module_of(path): ast.parse(path.read_text()) for path in FILES}


@functools.cache
def imports(me: str) -> list[str]:
    """Every module imported, at any depth: a lazy or TYPE_CHECKING import is still a dependency."""
    found = []
    for node in ast.walk(MODULES[me]):
        if isinstance(node, ast.Import):
            found += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            # cli/ is installed under another name than its folder's, so its own modules are the one relative import.
            assert node.level == 0 or (node.level == 1 and me.startswith("cli.")), "absolute imports only"
            base = me.rpartition(".")[0] if node.level else ""
            module = f"{base}.{node.module}".strip(".")
            whole = [f"{module}.{alias.name}" for alias in node.names]
            found += [name if name in MODULES else module for name in whole]
    return found


def room_of(module: str) -> str:
    return max((room for room in RANKS if f"{module}.".startswith(f"{room}.")), key=len)


@pytest.mark.parametrize("me", MODULES)
def test_imports_go_down(me: str) -> None:
    rank = RANKS.index(room_of(me))
    walls = [known for room, known in MAY_IMPORT.items() if f"{me}.".startswith(f"{room}.")]
    for name in imports(me):
        top = name.split(".")[0]
        if top in ("zmesh", "cli", "tests"):
            below = RANKS.index(room_of(name)) <= rank
            assert below or (me, name) in UPWARDS, f"{me} must not import {name}, which stands on it"
            for known in walls:
                fits = any(name == one or (one != "zmesh" and name.startswith(f"{one}.")) for one in known)
                assert fits, f"{me} must not know {name}"
        elif top in HOMES and not me.startswith("tests"):
            assert me in HOMES[top], f"{top} is for {HOMES[top]}, not {me}"
        elif me.startswith("zmesh.core"):
            assert top in CORE_STDLIB, f"core/ does no I/O and reads no clock: {me} imports {name}"


def test_there_are_no_import_cycles_at_load() -> None:
    graph = {}
    for me, tree in MODULES.items():
        top = ast.Module([node for node in tree.body if isinstance(node, ast.Import | ast.ImportFrom)], [])
        names = [f"{n.module}.{a.name}" for n in top.body if isinstance(n, ast.ImportFrom) for a in n.names]
        names += [n.module or "" for n in top.body if isinstance(n, ast.ImportFrom)]
        graph[me] = [name for name in names if name in MODULES and name != me]
    list(graphlib.TopologicalSorter(graph).static_order())


@pytest.mark.parametrize("me", [me for me in MODULES if me.startswith("zmesh.core")])
def test_core_is_deterministic(me: str) -> None:
    for node in ast.walk(MODULES[me]):
        named_set = isinstance(node, ast.Name) and node.id in ("set", "frozenset")
        is_set = named_set or isinstance(node, ast.Set | ast.SetComp)
        assert not is_set, f"{me}:{node.lineno}: a set iterates by hash seed; keep a dict"
        of_random = isinstance(node, ast.Attribute) and ast.unparse(node.value) == "random"
        assert not of_random or node.attr == "Random", f"{me}:{node.lineno}: chance comes from the rng given"


@pytest.mark.parametrize("me", [me for me in MODULES if me.startswith("zmesh.runtime")])
def test_runtime_never_branches_on_a_messages_type(me: str) -> None:
    """Which message means what is core/'s business: runtime/ builds messages, and hands on those it gets."""
    names = {cls.__name__ for cls in MESSAGES.values()}
    for node in ast.walk(MODULES[me]):
        if isinstance(node, ast.Call) and ast.unparse(node.func) in ("isinstance", "issubclass"):
            named = {n.id for n in ast.walk(node.args[1]) if isinstance(n, ast.Name)}
            assert not named & names, f"{me}:{node.lineno}: asks whether a message is a {named & names}"
        elif isinstance(node, ast.MatchClass):
            assert ast.unparse(node.cls).split(".")[-1] not in names, f"{me}:{node.lineno}: matches a message"
        elif isinstance(node, ast.Compare):
            text = ast.unparse(node)
            assert "type(message)" not in text, f"{me}:{node.lineno}: compares a message's type"
        elif isinstance(node, ast.Dict):
            keys = {key.id for key in node.keys if isinstance(key, ast.Name)}
            assert not keys & names, f"{me}:{node.lineno}: a table by message type belongs to core/"


@pytest.mark.parametrize("path", FILES, ids=lambda path: str(path.relative_to(ROOT)))
def test_fits_the_page(path: pathlib.Path) -> None:
    tree = MODULES[module_of(path)]
    assert ast.get_docstring(tree) or not path.read_text(), "the first line says what the file knows"
    assert len(path.read_text().splitlines()) <= 600, f"{path} is over 600 lines"
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            assert node.end_lineno - node.lineno < 70, f"{path}: {node.name} is over 70 lines"


@pytest.mark.parametrize("top", ["core", "runtime"])
def test_tests_lie_in_the_room_of_what_they_test(top: str) -> None:
    rooms = {path.parent.name for path in (ROOT / "zmesh" / top).glob("*/*.py")}
    for path in (ROOT / "tests" / top).glob("**/test_*.py"):
        assert path.parent.name in rooms, f"{path}: there is no such room in zmesh/{top}"
        homes = [home.parent.name for home in (ROOT / "zmesh" / top).glob(f"*/{path.name.removeprefix('test_')}")]
        assert not homes or path.parent.name in homes, f"{path}: the module lies in {homes}"


def test_rooms_have_at_most_twelve_modules() -> None:
    rooms = {path.parent for path in FILES if path.relative_to(ROOT).parts[0] in ("zmesh", "cli")}
    for folder in rooms - {ROOT / "zmesh"}:
        modules = [path.name for path in folder.glob("*.py") if path.name != "__init__.py"]
        assert len(modules) <= 12, f"{folder}: {modules}"


CLASSES = {
    (me, node.name): node for me, tree in MODULES.items() for node in ast.walk(tree) if isinstance(node, ast.ClassDef)
}


def with_bases(me: str, name: str) -> list[ast.ClassDef]:
    """Return a class of ours and all classes of ours that it is made of."""
    found = next((one, name) for one in (me, *imports(me)) if (one, name) in CLASSES)
    cls = CLASSES[found]
    names = [base.id for base in cls.bases if isinstance(base, ast.Name)]
    ours = [base for base in names if any((one, base) in CLASSES for one in (found[0], *imports(found[0])))]
    return [cls, *(above for base in ours for above in with_bases(found[0], base))]


MANY_NAMES = {  # {class: why it may have more methods than others}
    "zmesh.data.dataset Dataset": "programs for Ray Data call some 60 methods of one object; each is a few lines",
    "zmesh.data.dataset MaterializedDataset": "the same",
}


def test_classes_are_small_with_all_their_bases() -> None:
    """A class cut into bases is as large as before, and harder to read: give a part of it what it uses instead."""
    large = {}
    for me, name in [key for key in CLASSES if not key[0].startswith("tests")]:
        parts = with_bases(me, name)
        lines = sum((part.end_lineno or 0) - part.lineno + 1 for part in parts)
        methods = sum(isinstance(one, ast.FunctionDef | ast.AsyncFunctionDef) for part in parts for one in part.body)
        if lines > 600 or (methods > 40 and f"{me} {name}" not in MANY_NAMES):
            large[f"{me} {name}"] = f"{lines} lines, {methods} methods"
    assert not large


def collaborators(me: str) -> list[tuple[str, str]]:
    """Return (name, type) of what the classes of a module are given, or declare without a value."""
    found = []
    for node in ast.walk(MODULES[me]):
        if isinstance(node, ast.ClassDef):
            parts = [one for one in node.body if isinstance(one, ast.AnnAssign) and isinstance(one.target, ast.Name)]
            found += [(one.target.id, ast.unparse(one.annotation)) for one in parts]
            for one in node.body:
                if isinstance(one, ast.FunctionDef) and one.name == "__init__":
                    given = [*one.args.args, *one.args.kwonlyargs]
                    found += [(arg.arg, ast.unparse(arg.annotation)) for arg in given if arg.annotation]
    return found


def test_collaborators_are_typed() -> None:
    """A name that is typed with a class of ours in one place is not Any in another."""
    ours = [me for me in MODULES if me.startswith("zmesh.core.")]
    classes = [name for me, name in CLASSES if me in ours]
    typed = [name for me in ours for name, kind in collaborators(me) if kind.strip("'") in classes]
    hidden = {me: [name for name, kind in collaborators(me) if kind == "Any" and name in typed] for me in ours}
    assert not {me: names for me, names in hidden.items() if names}


Class = tuple[str, str]  # (module, name)
OWNING = [me for me in MODULES if me.startswith(("zmesh.core.", "zmesh.runtime.", "zmesh.local."))]
SET_FROM_OUTSIDE = {"holder": "the thread inside the reactor's lock; set twice a task, where a call would cost"}


class Kinds:
    """Which class of ours an expression has, as far as annotations and assignments say."""

    def __init__(self) -> None:
        self.known = {me: dict.fromkeys((me, *imports(me))) for me in OWNING}  # {module: what it sees}
        self.attributes: dict[tuple[Class, str], Class] = {}
        self.methods: list[tuple[Class, ast.FunctionDef]] = []
        for (me, name), cls in CLASSES.items():
            if me in OWNING:
                fields = [
                    one for one in cls.body if isinstance(one, ast.AnnAssign) and isinstance(one.target, ast.Name)
                ]
                self.note((me, name), [(one.target.id, self.named(me, one.annotation)) for one in fields])
                self.methods += [((me, name), one) for one in cls.body if isinstance(one, ast.FunctionDef)]
        for _ in range(2):  # one class may have an attribute from another
            for cls, method in self.methods:
                self.names(cls, method)

    def note(self, cls: Class, found: list[tuple[str, Class | None]]) -> None:
        self.attributes.update({(cls, name): kind for name, kind in found if kind is not None})

    def named(self, me: str, annotation: ast.expr | None) -> Class | None:
        """Return the class that an annotation names, or one that is called."""
        if isinstance(annotation, ast.BinOp):  # X | None
            annotation = annotation.left
        text = getattr(annotation, "id", None) or str(getattr(annotation, "value", "")).removesuffix(" | None")
        return next(((one, text) for one in self.known[me] if (one, text) in CLASSES), None)

    def family(self, cls: Class) -> list[Class]:
        bases = [self.named(cls[0], base) for base in CLASSES[cls].bases if isinstance(base, ast.Name)]
        return [
            cls,
            *(above for base in bases if base is not None and base[0] in OWNING for above in self.family(base)),
        ]

    def of(self, me: str, node: ast.expr, names: dict[str, Class]) -> Class | None:
        if isinstance(node, ast.Name):
            return names.get(node.id)
        if isinstance(node, ast.Call):
            return self.named(me, node.func) if isinstance(node.func, ast.Name) else None
        owner = self.of(me, node.value, names) if isinstance(node, ast.Attribute) else None
        if owner is None or owner[0] not in OWNING:
            return None
        found = [(one, node.attr) for one in self.family(owner) if (one, node.attr) in self.attributes]
        return self.attributes[found[0]] if found else None

    def names(self, cls: Class, method: ast.FunctionDef) -> dict[str, Class]:
        """Return the classes of the local names of a method; notes those of the attributes that it sets."""
        me = cls[0]
        given = [*method.args.args, *method.args.kwonlyargs]
        names = {arg.arg: kind for arg in given if (kind := self.named(me, arg.annotation))} | {"self": cls}
        if method.decorator_list:  # a property, mostly
            self.note(cls, [(method.name, self.named(me, method.returns))])
        for target, value, annotation in assignments(method):
            kind = self.named(me, annotation) or (self.of(me, value, names) if value is not None else None)
            if isinstance(target, ast.Name) and kind is not None:
                names[target.id] = kind
            elif isinstance(target, ast.Attribute) and isinstance(target.value, ast.Name) and target.value.id == "self":
                self.note(cls, [(target.attr, kind)])
        return names


@functools.cache
def assignments(method: ast.FunctionDef) -> list[tuple[ast.expr, ast.expr | None, ast.expr | None]]:
    """Return (target, value, annotation) of all assignments, with tuples taken apart."""
    found: list[tuple[ast.expr, ast.expr | None, ast.expr | None]] = []
    for node in ast.walk(method):
        if isinstance(node, ast.AnnAssign):
            found.append((node.target, node.value, node.annotation))
        elif isinstance(node, ast.AugAssign):
            found.append((node.target, None, None))
        elif isinstance(node, ast.Assign):
            for target in node.targets:
                parts = target.elts if isinstance(target, ast.Tuple) else [target]
                values = node.value.elts if isinstance(node.value, ast.Tuple) else [node.value]
                same = len(parts) == len(values)
                found += [(part, values[at] if same else None, None) for at, part in enumerate(parts)]
    return found


def is_record(cls: ast.ClassDef) -> bool:
    """Whether a class holds values for others to change: a dataclass, a message, or one with `__slots__`."""
    slots = [one for one in cls.body if isinstance(one, ast.Assign)]
    lines = [ast.unparse(one) for one in (*cls.decorator_list, *cls.bases, *slots)]
    return any(line.startswith(("dataclass", "message", "threading.local", "__slots__")) for line in lines)


def test_an_object_alone_sets_its_attributes() -> None:
    """Others call a method, which says what happens."""
    kinds = Kinds()
    found = []
    for cls, method in kinds.methods:
        names = kinds.names(cls, method)
        for target, _, _ in assignments(method):
            if isinstance(target, ast.Attribute):
                owner = kinds.of(cls[0], target.value, names)
                others = owner is not None and not is_record(CLASSES[owner]) and owner not in kinds.family(cls)
                if others and not target.attr.startswith("__") and target.attr not in SET_FROM_OUTSIDE:
                    found.append(f"{cls[0]}:{target.lineno}: {ast.unparse(target)}")
    assert not found


PLAIN = (
    "cli",
    "zmesh.core",
    "zmesh.local",
    "zmesh.options",
    "zmesh.runtime",
    "zmesh.watch",
    "zmesh.web",
    "zmesh.wire",
    "tests.sim",
)
PEOPLE = re.compile(
    r"\b(who|whom|whoever|he|him|his|nobody|somebody|everybody|anybody|is no more(?! than)|bury|buried|mourn\w*)\b",
    re.IGNORECASE,
)


@pytest.mark.parametrize("me", [me for me in MODULES if f"{me}.".startswith(tuple(f"{one}." for one in PLAIN))])
def test_docstrings_and_comments_name_the_process_that_acts(me: str) -> None:
    """The node, the caller, the worker: "who" and "nobody" leave open which."""
    path = next(path for path in FILES if module_of(path) == me)
    tokens = tokenize.generate_tokens(io.StringIO(path.read_text()).readline)
    texts = {token.start[0]: token.string for token in tokens if token.type == tokenize.COMMENT}
    for node in ast.walk(MODULES[me]):
        if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            texts[getattr(node, "lineno", 0)] = ast.get_docstring(node) or ""
    assert not {line: text for line, text in texts.items() if PEOPLE.search(text)}


def test_there_are_no_named_shared_memory_and_no_unsafe_receives() -> None:
    for path in FILES:
        text = path.read_text()
        for word in ("recv_pyobj", "send_pyobj", "shared_memory", "/dev/shm", "tcp://*", "0.0.0.0"):
            assert word not in text or path.name == "simulator.py", f"{path}: {word}"


FORBIDDEN_AT_IMPORT = (
    "asyncio", "cloudpickle", "concurrent.futures", "ctypes", "inspect", "logging", "lz4", "msgpack", "multiprocessing",
    "numpy", "socket", "subprocess", "tempfile", "zmq",
)  # fmt: skip


def test_importing_the_face_imports_nothing_heavy() -> None:
    code = f"import sys, zmesh; print([name for name in {FORBIDDEN_AT_IMPORT!r} if name in sys.modules])"
    done = subprocess.run([sys.executable, "-S", "-c", f"import sys; sys.path.insert(0, {str(ROOT)!r}); {code}"],
                          capture_output=True, text=True, check=True)  # fmt: skip
    assert done.stdout.strip() == "[]"


def test_connecting_imports_only_what_all_programs_need() -> None:
    """`zmesh status` and `zmesh map` have to be quick, and most programs end unseen and log nothing."""
    code = "import sys, zmesh_cli.main, zmesh.runtime.connect.driver; print(*sys.modules, sep='\\n')"
    told = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=60).stdout
    rooms = ("zmesh.watch", "zmesh.web", "zmesh.runtime.watching", "zmesh.core.watching.client_answers")
    rooms += ("asyncio", "cloudpickle", "concurrent", "logging", "numpy", "subprocess", "traceback")
    assert [name for name in told.split() if name.startswith(rooms)] == []


def test_every_folder_is_installed() -> None:
    """Tests run in the clone, and find a package that `pip install .` would leave out."""
    settings = configparser.ConfigParser()
    settings.read(ROOT / "setup.cfg")
    folders = {path.parent.relative_to(ROOT).parts for top in ("zmesh", "cli") for path in ROOT.glob(f"{top}/**/*.py")}
    packages = [".".join(("zmesh_cli" if top == "cli" else top, *rest)) for top, *rest in folders]
    assert sorted(settings["options"]["packages"].split()) == sorted(packages)


def test_every_name_of_the_face_is_there() -> None:
    import zmesh

    for name in zmesh.__all__:
        assert getattr(zmesh, name) is not None
