"""A pytest plugin that divides the tests into suites, and the options with which `.ci/run` runs them.

Every test belongs to exactly one of `SUITES`. The samples in `SAMPLES` cut across them.

    python -m tests.suites      prints the libraries
"""

import inspect
import linecache
import re
from pathlib import Path

import pytest

from tests.portable.linux_only import LINUX_ONLY
from zmesh._system import IS_LINUX

ROOT = Path(__file__).resolve().parent.parent

# {library: how the paths of its code, guide, examples and tests begin}
LIBRARIES = {
    "data": (
        "zmesh/data/",
        "docs/libraries/data.md",
        "docs/libraries/data-files.md",
        "docs/examples/data_",
        "tests/data/",
    ),
    "serve": ("zmesh/serve/", "cli/serve.py", "docs/libraries/serve.md", "docs/examples/serve_", "tests/serve/"),
    "tune": ("zmesh/tune/", "zmesh/_runs/", "docs/libraries/tune.md", "docs/examples/tune_", "tests/tune/"),
    "train": (
        "zmesh/train/",
        "zmesh/air/",
        "zmesh/_runs/",
        "docs/libraries/train.md",
        "docs/examples/train_",
        "tests/train/",
    ),
    "rl": ("zmesh/rl/", "docs/libraries/rl.md", "docs/examples/rl_", "tests/rl/"),
    "jobs": ("zmesh/_jobs/", "zmesh/_detached/", "zmesh/_replication/", "zmesh/job_submission.py", "tests/jobs/"),
    "memo": ("zmesh/_memo/", "zmesh/util/checkpoint.py", "docs/guides/caching.md", "tests/memo/"),
    "storage": ("tests/storage/",),
    "access": ("tests/access/",),
    "as_ray": ("zmesh/as_ray/", "cli/as_ray.py", "cli/ray/", "tests/as_ray/"),
    "dashboard": ("zmesh/_dashboard/", "tests/web/"),
    "shell": (
        "cli/map/",
        "docs/guides/shell.md",
        *(f"tests/cli/test_{one}" for one in ("map", "like_parallel", "shell_guide")),
    ),
    "integrations": (
        *(
            "zmesh/util/dask.py",
            "zmesh/util/joblib.py",
            "docs/guides/integrations.md",
            "tests/hosts/test_integrations.py",
        ),
        "tests/mesh/integrations/",
        *("zmesh/_launch/", "tests/launch/"),
    ),
}
SUITES = LIBRARIES | {
    "logic": ("tests/core/", "tests/wire/", "tests/sim/"),  # no processes
    "hosts": ("tests/hosts/",),  # network namespaces, ssh and SLURM
    "cases": ("tests/case_studies/",),  # Debian's aligner, and a model from Hugging Face
    "models": ("tests/models/",),  # a model from Hugging Face
    "services": ("tests/services/",),  # SeaweedFS and PostgreSQL
    "portable": ("tests/portable/",),  # the layer over the operating system
    "runtime": ("tests/",),  # everything else
}
# Each test in these files belongs to the library whose guide or example it runs.
SHARED = ("tests/test_docs.py", "tests/examples/test_examples.py")

GUIDE = "tests/test_docs.py::test_a_guide_prints_what_it_shows"
COMPARED_GUIDE = "tests/separate/test_programs.py::test_guide"
# {sample: how the IDs of its tests begin}. Slow tests count only where they are named, after `::`.
SAMPLES = {
    # The README's test line: something of every area, in about a minute.
    "smoke": (
        "tests/wire/test_checks.py",
        "tests/core/roles/test_node.py",
        "tests/core/tasks/",
        "tests/sim/test_streams.py",
        "tests/runtime/values/test_serialization.py",
        "tests/mesh/tasks/test_map.py",
        "tests/mesh/cluster/test_hosts.py::test_queued_tasks_are_spread_over_all_nodes",
        "tests/cli/test_cli.py::test_map_runs_a_command_for_each_line",
        "tests/jobs/test_jobs.py::test_run_follows_its_command",
        "tests/mesh/integrations/test_joblib.py::test_results_are_returned_as_a_list_or_a_generator",
        "tests/rl/test_training.py::test_actions_may_be_numbers",
        "tests/train/test_trainer.py::test_a_result_has_what_rank_0_reported",
        "tests/web/test_server.py::test_every_endpoint_responds",
        "tests/releases/test_stored.py::test_what_a_release_stored_opens[8ba8d941-actor]",
        *(
            f"{GUIDE}[docs/{page}.md]"
            for page in (
                "start/quickstart",
                "guides/actors",
                "guides/resources",
                "guides/caching",
                "libraries/data",
                "libraries/serve",
                "libraries/tune",
            )
        ),
    ),
    # What plain `.ci/run` runs of the libraries: their quick tests, their guides, and some slow tests of each.
    "libraries-sample": (
        *(prefix for prefixes in LIBRARIES.values() for prefix in prefixes if prefix.startswith("tests/")),
        *(f"{GUIDE}[{prefix}]" for prefixes in LIBRARIES.values() for prefix in prefixes if prefix.endswith(".md")),
        *(
            f"tests/access/test_matrix.py::test_a_feature_opens_only_what_is_documented_and_leaks_no_secret[{feature}]"
            for feature in ("cluster", "serve")
        ),
        "tests/as_ray/test_core_names.py::",
        "tests/as_ray/test_checkpoints.py::",
        "tests/as_ray/test_variants.py::",
        "tests/cli/test_shell_guide.py::",
        *(
            f"tests/data/test_{name}.py::"
            for name in (
                "bad_inputs",
                "conversions",
                "datasink",
                "other_writers",
                "schema_inference",
                "sorting",
                "writes",
            )
        ),
        "tests/jobs/test_jobs.py::test_run_follows_its_command",
        "tests/memo/test_calls.py::",
        "tests/memo/test_digests.py::",
        "tests/mesh/integrations/test_dask.py::",
        "tests/mesh/integrations/test_joblib.py::",
        "tests/options/test_catalog.py::",
        "tests/releases/test_memo_keys.py::test_the_results_of_0_5_0_are_found",
        "tests/releases/test_versions.py::",
        "tests/rl/test_bad_inputs.py::",
        "tests/serve/test_clients.py::",
        "tests/serve/test_handles.py::",
        "tests/serve/test_status.py::",
        "tests/serve/test_responses.py::",
        "tests/storage/test_disks.py::",
        "tests/train/test_hosts.py::",
        "tests/tune/test_s3.py::",
        "tests/web/test_server.py::",
    ),
    # What plain `.ci/run` runs on hosts in network namespaces.
    "hosts-sample": (
        "tests/hosts/test_files.py::",
        "tests/hosts/test_process_changes.py::",
        "tests/hosts/share/test_outputs.py::test_a_job_and_its_tasks_use_its_directories[full]",
        "tests/hosts/share/test_outputs.py::test_the_files_of_trials_arrive_inside_and_outside_the_project[full]",
        *(f"tests/hosts/share/test_{name}.py::" for name in ("consistency", "default", "interfaces", "snapshots")),
        "tests/hosts/share/test_generated.py::test_operations_have_their_local_outcomes",
        "tests/hosts/share/test_fence.py::test_a_use_has_its_local_outcome_or_names_what_to_paste[full]",
        "tests/hosts/share/test_fence.py::test_actors_nested_tasks_and_new_interpreters_are_fenced",
        "tests/hosts/share/test_faults.py::test_a_task_is_retried_after_a_kill[mount]",
        "tests/hosts/test_differences.py::test_each_variable_of_the_shell",
        "tests/hosts/test_integrations.py::test_process_pool_map",
        "tests/hosts/test_mesh.py::test_hosts_of_a_mesh_share_tasks",
        "tests/hosts/test_mesh.py::test_map_runs_a_command_on_all_hosts",
        "tests/hosts/test_mesh.py::test_a_killed_node_is_detected",
        "tests/hosts/test_mesh.py::test_a_remote_client_needs_to_reach_only_one_member",
    ),
    # What depends on the version of a package in an extra, beyond the smoke tests.
    "package-versions": (
        "tests/serve/test_clients.py::",
        "tests/serve/test_like_uvicorn.py::test_damaged_requests_are_refused_or_split_as_by_uvicorn[0]",
        "tests/serve/test_responses.py::test_responses_without_a_body",
        "tests/serve/test_responses.py::test_classes_that_share_an_app",
        "tests/tune/test_optuna.py::",
        "tests/tune/test_study_file.py::",
        "tests/web/test_server.py",
        "tests/test_private_names.py::",
        f"{GUIDE}[docs/guides/integrations.md]",
    ),
    # What depends on the version of Python or of a core dependency: pickling, fork, asyncio, sockets, shared memory.
    "python-versions": (
        "tests/test_dataclass.py",
        "tests/wire/test_codec.py",
        "tests/sim/test_streams.py",
        "tests/runtime/network/test_mesh_sockets.py",
        "tests/runtime/store/test_arenas.py::test_the_child_of_a_killed_reader",
        "tests/runtime/store/test_client.py",
        "tests/runtime/values/",
        "tests/runtime/worker/",
        "tests/mesh/user_code/test_lazy_imports.py",
        "tests/mesh/user_code/test_script_variables.py::test_enums_and_other_script_classes_work_in_workers",
        "tests/mesh/user_code/test_script_variables.py::test_calls_see_the_scripts_state_at_submission[0-",
        "tests/mesh/actors/test_actors.py",
        "tests/mesh/actors/test_async_actors.py",
        "tests/mesh/driver/test_interrupts.py",
        "tests/mesh/objects/test_values.py",
        "tests/mesh/tasks/test_asyncio.py",
        "tests/mesh/tasks/test_map.py",
        "tests/mesh/tasks/test_tasks.py",
        "tests/mesh/user_code/test_script.py",
        "tests/mesh/cluster/test_hosts.py::test_queued_tasks_are_spread_over_all_nodes",
        "tests/cli/test_cli.py::test_map_runs_a_command_for_each_line",
        f"{GUIDE}[docs/start/quickstart.md]",
    ),
    # What plain `.ci/run` runs with `--separate-hosts`.
    "separate-sample": (
        "tests/separate/",
        *(f"{COMPARED_GUIDE}[{page}]" for page in ("README.md", "docs/libraries/data-files.md")),
        "tests/data/test_datasink.py::test_small_blocks_are_merged",
        *(f"tests/mesh/{file}.py" for file in ("tasks/test_map", "util/test_multiprocessing_pool")),
    ),
    # What assumes no particular system. It runs in the emulation of macOS, in gVisor, and on a Mac.
    "posix": ("tests/portable/test_laptop.py", "tests/portable/test_system.py"),
    # With `python-versions` and `smoke`: every area that has processes, for the emulation.
    "posix-processes": (
        "tests/mesh/cluster/test_guests.py",
        "tests/mesh/cluster/test_hosts.py",
        "tests/mesh/driver/test_local.py",
        "tests/mesh/monitoring/test_list_objects.py",
        "tests/mesh/monitoring/test_output.py",
        "tests/mesh/objects/test_spill.py",
        "tests/mesh/driver/test_forked_children.py",
        "tests/mesh/monitoring/test_watching.py",
        "tests/mesh/runtime_env/test_start_variables.py",
        *(f"tests/serve/test_{one}.py" for one in ("draining", "handles", "http")),
        *(f"tests/{one}/test_processes.py" for one in ("data", "train", "tune", "web")),
        *("tests/cli/test_cli.py", "tests/jobs/test_jobs.py", "tests/rl/test_training.py"),
        "tests/cli/test_shell_guide.py",
    ),
}

# All tests in these files are slow, and importing them needs `.ci/run --all install`.
OF_CPYTHON = ("test_executor_upstream.py", "test_multiprocessing_upstream.py")
# Skips that CI accepts. These files run the tests of other projects, which skip some of them by themselves.
MAY_SKIP_TESTS = ("tests/mesh/util/test_executor_upstream.py::", "tests/mesh/integrations/test_joblib_upstream.py::")


def suite_of(path):
    return next(name for name, prefixes in SUITES.items() if path.startswith(prefixes))


def suite_of_item(item):
    path = item.nodeid.partition("::")[0]
    if path in SHARED:
        examples = re.findall(r'"(\w+\.py)"', inspect.getsource(item.function))
        for subject in (*re.findall(r"docs/[\w/-]+\.md", item.name), *(f"docs/examples/{one}" for one in examples)):
            for name, prefixes in LIBRARIES.items():
                if subject.startswith(prefixes):
                    return name
    return suite_of(path)


def pytest_addoption(parser):
    names = ", ".join([*SAMPLES, *SUITES])
    parser.addoption("--suite", action="append", choices=[*SAMPLES, *SUITES], metavar="NAME", help=f"one of {names}")
    parser.addoption(
        "--allowed-skips",
        choices=("any", "missing-packages", "none"),
        default="any",
        help="other skips count as failures",
    )
    parser.addoption("--passed", type=Path, metavar="FILE", help="leave out the tests in FILE, and add those that pass")
    parser.addoption("--failures", type=Path, metavar="FILE", help="add each failed test to FILE, with its error")


def pytest_terminal_summary(terminalreporter, config):
    if config.option.failures:
        with config.option.failures.open("a", errors="replace") as file:
            for report in terminalreporter.getreports("failed") + terminalreporter.getreports("error"):
                print(f"\nFAILED {report.nodeid}\n{report.longreprtext[-1500:]}", file=file)


def pytest_configure(config):
    config.option.quick_only = config.option.markexpr == "not slow"
    if set(config.option.suite or ()) & set(SAMPLES):  # a sample may name slow tests
        config.option.markexpr = ""
    if config.option.allowed_skips != "any":
        config.pluginmanager.register(SkipCheck(config.option.allowed_skips == "missing-packages"))
    if config.option.passed and not hasattr(config, "workerinput"):
        config.pluginmanager.register(PassedLog(config.option.passed))


def pytest_ignore_collect(collection_path, config):
    """Do not even import the files of other suites: each process of `-n` would take 20 seconds to collect them all."""
    if config.option.quick_only and collection_path.name in OF_CPYTHON:
        return True
    wanted = config.option.suite
    if not wanted or not collection_path.match("test_*.py"):
        return None
    path = str(collection_path.relative_to(ROOT))
    sampled = tuple(prefix.partition("::")[0] for name in wanted for prefix in SAMPLES.get(name, ()))
    may_be_shared = path in SHARED and any(name in LIBRARIES for name in wanted)
    return None if suite_of(path) in wanted or path.startswith(sampled) or may_be_shared else True


def pytest_collection_modifyitems(config, items):
    wanted, log = config.option.suite or (), config.option.passed
    sampled = [prefix for name in wanted for prefix in SAMPLES.get(name, ())]
    named = tuple(prefix for prefix in sampled if "::" in prefix)
    passed = set(log.read_text().splitlines()) if log and log.exists() else set()

    unsupported = () if IS_LINUX else tuple(prefix for prefixes in LINUX_ONLY.values() for prefix in prefixes)

    def is_wanted(item):
        if item.nodeid.startswith(unsupported):
            return False
        if not wanted or item.nodeid.startswith(named):
            return True
        if item.get_closest_marker("slow"):
            return not config.option.quick_only and suite_of_item(item) in wanted
        return item.nodeid.startswith(tuple(sampled)) or suite_of_item(item) in wanted

    kept = {item: None for item in items if item.nodeid not in passed and is_wanted(item)}
    config.hook.pytest_deselected(items=[item for item in items if item not in kept])
    items[:] = kept


class PassedLog:
    """Appends the tests that have passed to a file when the run ends, so that later stages need not repeat them."""

    def __init__(self, file):
        self.file, self.outcomes = file, {}

    def pytest_runtest_logreport(self, report):
        if report.when == "call" or not report.passed:
            self.outcomes[report.nodeid] = report.passed

    def pytest_sessionfinish(self):
        with self.file.open("a") as file:
            file.writelines(f"{test}\n" for test, passed in self.outcomes.items() if passed)


class SkipCheck:
    """Turns an unexpected skip, of a test or of a whole file, into a failure."""

    def __init__(self, may_lack_packages):
        self.may_lack_packages = may_lack_packages

    def checked(self, report):
        if report.skipped and not hasattr(report, "wasxfail") and not report.nodeid.startswith(MAY_SKIP_TESTS):
            path, line, reason = report.longrepr
            if not (self.may_lack_packages and "importorskip" in linecache.getline(path, line)):
                report.outcome, report.longrepr = "failed", f"unexpected skip at {path}:{line}: {reason}"
        return report

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_make_collect_report(self):
        return self.checked((yield))

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(self):
        return self.checked((yield))


if __name__ == "__main__":
    print(*LIBRARIES)
