"""What all tests share: how much of what is drawn at random runs by default, and places for keys and the cache."""

import compileall
import gc
import logging
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import settings

from zmesh._base.log import forget_warnings
from zmesh._runtime.monitoring import series

pytest_plugins = ["tests.suites", "tests.separate.plugin", "tests.warning_check"]

SEEDS = 2  # of each test that has a `seed` run by default; the others are marked slow

# How long an example takes says nothing on a busy machine. CI names the profile `all`.
settings.register_profile("few", deadline=None, max_examples=10)
settings.register_profile("all", deadline=None, max_examples=100)
settings.load_profile("few")


class _Loggers(dict):
    """pytest 9.2 iterates over all loggers before each phase of a test, and fails if another thread creates one."""

    def values(self):
        return list(super().values())


logging.root.manager.loggerDict = _Loggers(logging.root.manager.loggerDict)


@pytest.hookimpl(tryfirst=True)  # before the directories are made
def pytest_configure(config: pytest.Config) -> None:
    """Keep the paths of `tmp_path` short in processes of `-n 2`, too: a socket's may have 107 bytes.

    Ctrl-C works in the tests and in what they start, also if a shell that runs pytest in the background ignores it.
    """
    signal.signal(signal.SIGINT, signal.default_int_handler)
    # After `gc.freeze` below, Hypothesis on Python 3.14 cannot see what refers to its own generator.
    config.addinivalue_line("filterwarnings", "ignore:It looks like `register_random` was passed an object")
    if hasattr(config, "workerinput"):
        config.option.basetemp = tempfile.mkdtemp(prefix="zt-")
        config.add_cleanup(lambda: shutil.rmtree(config.option.basetemp, ignore_errors=True))
    else:  # with PYTHONDONTWRITEBYTECODE set, each process that a test starts would spend a second compiling zmesh
        for package in ("zmesh", "cli"):
            compileall.compile_dir(config.rootpath / package, quiet=2)


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Cache the rewritten test modules even with PYTHONDONTWRITEBYTECODE set: rewriting is most of the collection."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "dont_write_bytecode", False)
        return (yield)


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if isinstance(item, pytest.Function) and seed_of(item) >= SEEDS:
            item.add_marker(pytest.mark.slow)


def pytest_collection_finish() -> None:
    """Keep the tests themselves, over a million objects, out of garbage collections: each would take a second."""
    gc.collect()
    gc.freeze()


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> Any:
    """With `-n 2`, the tests of a file run one after the other: they share a mesh."""
    from xdist.scheduler import LoadFileScheduling

    return LoadFileScheduling(config, log)


def seed_of(item: pytest.Function) -> int:
    """Return the seed that a test was given, 0 if none was."""
    seed = item.callspec.params.get("seed", 0) if hasattr(item, "callspec") else 0
    return seed if isinstance(seed, int) else 0


@pytest.fixture(autouse=True)
def no_warnings_yet() -> None:
    """A warning is given once per program, and each test stands for one."""
    forget_warnings()


@pytest.fixture(scope="module", autouse=True)
def level_of_the_log() -> Iterator[None]:
    """`zmesh.init(logging_level=...)` is for the whole process: later tests read warnings."""
    logger = logging.getLogger("zmesh")
    before = logger.level
    yield
    logger.setLevel(before)


@pytest.fixture(scope="module", autouse=True)
def no_counts_yet() -> None:
    """Metrics that an earlier file has recorded in this process would count as those of the next program."""
    series.take_counts()


@pytest.fixture(scope="session", autouse=True)
def places_of_their_own(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Neither nodes, keys and files of the user are met, nor those of tests that run beside these."""
    with tempfile.TemporaryDirectory(prefix="zt-") as runtime, pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_RUNTIME_DIR", runtime)  # pytest's own directories leave no room for names of sockets
        patch.setenv("XDG_CONFIG_HOME", str(tmp_path_factory.mktemp("config")))
        patch.setenv("XDG_STATE_HOME", str(tmp_path_factory.mktemp("state")))
        patch.setenv("ZMESH_CACHE_DIR", str(tmp_path_factory.mktemp("cache")))
        patch.setenv("ZMESH_RESULTS_DIR", str(tmp_path_factory.mktemp("results")))
        yield
