"""Heavy modules are imported once per host, by a process that workers are forked from."""

import gc
import os
import pathlib
import sys
import textwrap
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import zmesh
from zmesh._runtime.program.preload import HEAVY_MODULES, heavy_modules
from zmesh.exceptions import ConfigError
from zmesh.util.barrier import Barrier

Package = Callable[..., Any]


@pytest.fixture
def package(tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Package]:
    """Yield a function that installs a package, and returns a reader for the pids that have imported it."""
    home = tmp_path / "site-packages"
    home.mkdir()
    monkeypatch.syspath_prepend(str(home))
    notes = tmp_path / "imported"
    notes.write_text("")

    def install(name: str, code: str = "") -> Callable[[], list[int]]:
        note = f"import os\nwith open({str(notes)!r}, 'a') as file:\n    file.write(f'{{os.getpid()}}\\n')\n"
        (home / f"{name}.py").write_text(note + textwrap.dedent(code))
        return lambda: [int(line) for line in notes.read_text().split()]

    yield install
    zmesh.shutdown()


def together(function: Callable[[], Any], count: int = 3) -> list[Any]:
    """Run a function in `count` workers at once, and return (pid, result) of each."""
    barrier = Barrier(count)

    def run() -> Any:
        barrier.wait()
        return os.getpid(), function()

    return zmesh.get([zmesh.remote(run).remote() for _ in range(count)])


def test_preloaded_module_is_imported_once_for_all_workers(package: Package) -> None:
    imported = package("zheavy")
    zmesh.init(num_cpus=3, preload=["zheavy"])
    results = together(lambda: "zheavy" in sys.modules)
    assert [has_it for _, has_it in results] == [True] * 3
    assert len(imported()) == 1
    assert imported()[0] not in [pid for pid, _ in results]


@pytest.mark.parametrize(
    "code",
    [
        "import threading, time; threading.Thread(target=time.sleep, args=(60,), daemon=True).start()",
        "import socket; connection = socket.socket()",
        "import os, signal; os.kill(os.getpid(), signal.SIGKILL) if not os.path.exists(__file__ + 'c') else None",
        "raise SystemExit('no licence')",
        "import nothing_of_that_name",
    ],
    ids=["thread", "connection", "crash", "exit", "error"],
)
def test_workers_start_even_if_a_preloaded_module_is_unsafe_to_fork(package: Package, code: str) -> None:
    """Workers would then import the module themselves, but this task does not use it."""
    imported = package("zheavy", code)
    zmesh.init(num_cpus=3, preload=["zheavy"])
    workers = {pid for pid, _ in together(lambda: None)}
    assert len(workers) == 3
    assert imported()
    assert workers.isdisjoint(imported())


@pytest.mark.slow
def test_pandas_is_preloaded_even_though_arrow_starts_a_thread() -> None:
    pytest.importorskip("pyarrow")
    pytest.importorskip("pandas")
    with zmesh.init(num_cpus=2, preload=["pandas"]):
        assert [has_it for _, has_it in together(lambda: "pandas" in sys.modules, 2)] == [True, True]


@pytest.mark.parametrize("lifetime", [None, "detached"])
def test_actors_share_the_modules_that_their_class_needs(package, lifetime):
    imported = package("zheavy")

    class Model:
        __preload__ = ("zheavy",)

        def has_it(self):
            return "zheavy" in sys.modules

    zmesh.init(num_cpus=2)
    models = [zmesh.remote(Model).options(name=name, lifetime=lifetime).remote() for name in "abcde"]
    assert sum(zmesh.get([model.has_it.remote() for model in models])) >= 3, "two may get workers that were idle"
    assert len(imported()) == 1


def test_each_forked_worker_gets_its_own_numpy_random_state(package: Package) -> None:
    zmesh.init(num_cpus=3, preload=["numpy"])

    def draw() -> tuple[float, bool]:
        has_numpy = "numpy" in sys.modules
        import numpy as np

        return float(np.random.rand()), has_numpy

    results = [drawn for _, drawn in together(draw)]
    assert [has_numpy for _, has_numpy in results] == [True] * 3
    assert len({number for number, _ in results}) == 3


def test_heavy_packages_imported_by_user_modules_are_found_for_preloading(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    import numpy

    (tmp_path / "zmodel.py").write_text("import numpy as np, json, zmesh\nfrom zother import x\ndef train(): ...\n")
    (tmp_path / "zother.py").write_text("import zmodel\nx = 1\n")
    monkeypatch.syspath_prepend(str(tmp_path))
    import zmodel  # type: ignore[import-not-found]

    assert heavy_modules([numpy.ndarray]) == heavy_modules([zmodel.train]) == ["numpy"]
    assert heavy_modules([os, os.path.join, zmesh.get, "text", 1]) == []
    assert heavy_modules([type("Named", (), {"__module__": "zmesh", "__preload__": ("a.b",)})]) == ["a.b"]

    slotted = type("Slotted", (), {"__module__": "zmesh", "__slots__": ("__preload__",)})()
    slotted.__preload__ = ("a.d",)
    assert heavy_modules([slotted]) == ["a.d"]

    def named() -> None: ...

    vars(named)["__preload__"] = ("a.c",)
    named.__module__ = "zmesh"
    assert heavy_modules([named]) == ["a.c"]
    vars(named)["__preload__"] = ("a.c", numpy.ndarray)
    assert heavy_modules([named]) == ["a.c", "numpy"]
    assert sum(name.startswith("numpy.") for name in sys.modules) >= HEAVY_MODULES


def test_zmesh_itself_is_not_counted_as_a_heavy_module_to_preload(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(zmesh, "__file__", "/env/lib/site-packages/zmesh/__init__.py")
    assert sum(name.startswith("zmesh.") for name in sys.modules) >= HEAVY_MODULES
    assert heavy_modules([zmesh]) == []


@pytest.mark.parametrize("names", ["torch", 5, [5], ["a b"], ["nothing_of_that_name"]])
def test_an_invalid_preload_option_is_rejected_by_init(names: Any) -> None:
    with pytest.raises(ConfigError, match="preload"):
        zmesh.init(preload=names)


def test_unseeded_random_generators_in_preloaded_modules_differ_in_each_worker(package):
    imported = package(
        "zdraws",
        """
        import random, numpy
        unseeded = [random.Random(), numpy.random.default_rng(), numpy.random.RandomState()]
        seeded = [random.Random(1), numpy.random.default_rng(1), numpy.random.RandomState(1), random.Random()]
        seeded[-1].seed(1)
        """,
    )
    zmesh.init(num_cpus=3, preload=["zdraws"])
    results = together(lambda: [rng.random() for rng in sys.modules["zdraws"].unseeded + sys.modules["zdraws"].seeded])
    assert [len(set(draws)) for draws in zip(*[draws for _, draws in results], strict=True)] == [3, 3, 3, 1, 1, 1, 1]
    assert len(imported()) == 1


@pytest.mark.parametrize("draw", ["uuid.uuid4()", "secrets.token_hex()"])
def test_package_that_generates_a_random_id_at_import_time_is_not_preloaded(package, draw):
    package("zids", f"import secrets, uuid\nID = {draw}")
    zmesh.init(num_cpus=3, preload=["zids"])
    assert len({identifier for _, identifier in together(lambda: __import__("zids").ID)}) == 3


def test_module_sees_the_gpus_of_its_worker_at_import_time(package):
    package("zgpus", "GPUS = os.environ.get('CUDA_VISIBLE_DEVICES')")
    zmesh.init(num_cpus=1, num_gpus=1, preload=["zgpus"])
    read_gpus = zmesh.remote(lambda: (__import__("zgpus").GPUS, os.environ["CUDA_VISIBLE_DEVICES"]))
    results = [zmesh.get(read_gpus.options(num_gpus=gpus).remote()) for gpus in (0, 1, 0)]
    assert results == [("", ""), ("0", "0"), ("", "")]


def test_each_set_of_variables_has_its_own_preloaded_modules(package, monkeypatch):
    imported = package("zheavy", "SEEN = os.environ.get('FLAVOUR'), os.environ.get('LATE')")

    @zmesh.remote
    class Model:
        __preload__ = ("zheavy",)

        def seen(self):
            return sys.modules["zheavy"].SEEN

    zmesh.init(num_cpus=2)
    monkeypatch.setenv("LATE", "set")
    models = [Model.options(runtime_env={"env_vars": {"FLAVOUR": flavour}}).remote() for flavour in "abab"]
    assert zmesh.get([model.seen.remote() for model in models]) == [(flavour, "set") for flavour in "abab"]
    assert len(imported()) == 2


def test_workers_start_if_their_variables_are_too_large_for_preloading(package):
    package("zheavy")
    zmesh.init(num_cpus=1, preload=["zheavy"], runtime_env={"env_vars": {"LARGE": "x" * 100_000}})
    assert zmesh.get(zmesh.remote(lambda: len(os.environ["LARGE"])).remote()) == 100_000


def test_transformers_is_heavy_before_it_has_imported_its_modules(monkeypatch):
    lazy = type(sys)("transformers")
    lazy.__file__ = "/env/site-packages/transformers/__init__.py"
    monkeypatch.setitem(sys.modules, "transformers", lazy)
    assert heavy_modules([lazy]) == ["transformers"]


def test_the_time_limit_of_preloading_starts_again_with_each_module(package: Package) -> None:
    package("zfirst", "import signal; signal.alarm(1000)")
    package("zsecond", "import signal; left_s = signal.getitimer(signal.ITIMER_REAL)[0]")
    zmesh.init(num_cpus=1, preload=["zfirst", "zsecond"])
    left_s, is_collecting = zmesh.get(zmesh.remote(lambda: (sys.modules["zsecond"].left_s, gc.isenabled())).remote())
    assert 0 < left_s <= 60
    assert is_collecting
