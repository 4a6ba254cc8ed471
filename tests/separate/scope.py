"""The tests that run with `--separate-hosts`, and those that need one host by their nature.

A test that fails there because of a fault in zmesh does not belong in this file.
"""

import functools
import inspect
import re

OWN_TESTS = "tests/separate/"  # these run only with the option
EXAMPLE = "tests/separate/test_programs.py::test_example"
PIPELINE = "tests/separate/test_programs.py::test_pipeline"
# How the paths of the test files begin.
AREAS = (
    OWN_TESTS,
    *(f"tests/mesh/{area}/" for area in ("tasks", "util", "integrations")),
    *(f"tests/{area}/" for area in ("compat", "data", "tune", "train", "serve", "rl", "memo", "jobs")),
    "tests/cli/test_map.py",
    "tests/cli/test_like_parallel.py",
)

# How the IDs of tests begin that signal to their tasks, or observe them, through files. All hosts see their `tmp_path`.
SIDE_CHANNELS = (
    *(
        f"tests/cli/test_map.py::test_{name}"
        for name in (
            "a_full_disk_is_reported",
            "a_job_waits_for_its_process_substitutions",
            "a_worker_death_fails_only_one_job",
            "commands_that_bypass_the_shell",
            "resume_accepts_other_blocks",
            "retry_failed_refuses_jobs",
            "retrying_failed_jobs",
            "short_jobs_are_not_blocked",
        )
    ),
    "tests/rl/test_ordinary_input.py::test_training_continues_after_an_environment",
    "tests/rl/test_scaling.py",
    "tests/rl/test_training.py::test_a_runner_that_dies",
    "tests/mesh/",
    "tests/compat/",
    "tests/data/test_call_counts.py",
    "tests/data/test_slow_functions.py::test_a_task_that_runs_again",
    "tests/data/test_datasink.py",
    "tests/data/test_failed_writes.py::test_write_sql_inserts_no_row_twice",
    "tests/data/test_failed_writes.py::test_files_that_appear_during_a_commit",
    "tests/memo/",
    "tests/serve/",
    "tests/train/test_resuming.py",
    *(f"tests/{library}/test_processes.py" for library in ("data", "train", "tune")),
)

# {reason: a pattern in the source of the test or of one of its fixtures}
ONE_HOST_BY_SOURCE = {
    "they run tasks in the process of the test": r"testing\.mesh\(|local=True",
    "they start and stop the nodes of their own mesh": r'\b(nodes_in|Nodes|Cluster|Hosts|lifecycle\.start)\(|"--join"',
    "a task needs all CPUs of the mesh, which are divided between two hosts": r"\b(options|remote)\(num_cpus=[2-9]",
}
# {reason: how the IDs of the tests begin}
ONE_HOST = {
    "they test the workers of a machine without a mesh": (
        "tests/mesh/util/test_forked.py",
        "tests/mesh/util/test_inheritance.py::test_writes_to_shared_memory",
    ),
    "a task needs all CPUs of the mesh, which are divided between two hosts": (
        "tests/data/test_processes.py::test_actor_pools_of_all_steps_and_runs_leave_enough_cpus",
        "tests/data/test_processes.py::test_a_dataset_limits_the_threads_of_polars",
        "tests/mesh/tasks/test_tasks.py::test_tasks_get_the_resources_they_request",
        "tests/mesh/tasks/test_task_names.py::test_repeated_options_give_each_task",
        "tests/mesh/tasks/test_worker_process.py::test_blas_thread_count",
        "tests/mesh/integrations/test_dask.py::test_annotations_set_resources_and_retries",
        "tests/serve/test_options.py::test_replicas_that_find_no_room",
        "tests/serve/test_options.py::test_what_needs_no_cpu_starts",
        "tests/serve/test_options.py::test_an_update_without_room",
        "tests/serve/test_http.py::test_connections_wait_while_the_only_replica_makes_room",
        "tests/serve/test_redeploying.py::test_a_rollback_replaces_a_replica_even_if_both_do_not_fit",
        "tests/serve/test_redeploying.py::test_no_request_sees_a_rejected_config_that_cannot_be_undone[no spare CPU",
        "tests/serve/test_responses.py::test_replicas_that_can_never_fit_into_a_private_node",
        "tests/tune/test_processes.py::test_resources_can_be_a_placement_group_or_a_function_of_the_config",
        "tests/tune/test_processes.py::test_an_unschedulable_config_fails_only_its_trial",
    ),
    "they expect the placement on a single host": (
        "tests/separate/test_programs.py::test_pipeline[zmesh up",  # `zmesh exec --all` prints a line for each host
        "tests/cli/test_map.py::test_a_command_runs_once_on_each_host",
        "tests/compat/test_basics.py::test_a_program_looks_around",
        "tests/compat/test_placement_groups.py::test_other_strategies",
        "tests/data/test_lean.py::test_a_numeric_run_imports_only",  # one worker must run all tasks
        "tests/mesh/integrations/test_joblib.py::test_joblib_uses_all_cluster_cpus",  # one job would run in the program
        "tests/serve/test_handles.py::test_requests_that_come_one_by_one_go_to_all_replicas",
        "tests/serve/test_options.py::test_http_and_handles_find_a_model",  # a host's port prefers its own replicas
        "tests/serve/test_http.py::test_updates_lose_no_request",  # and so does a handle
        "tests/serve/test_http.py::test_any_asgi_app_runs_in_several_processes",  # it counts the proxies
        "tests/serve/test_http.py::test_replicas_and_task_workers_are_forked",
        "tests/serve/test_options.py::test_a_replicas_placement_group",  # it kills only this host's controller
        "tests/serve/test_options.py::test_rolling_update_percentage",  # which applies to each host
        "tests/serve/test_options.py::test_ranks_have_no_gaps",  # it takes the local ranks for the global ones
        "tests/serve/test_options.py::test_no_host_has_more_replicas_than_it_may",
        "tests/train/test_processes.py::test_ranks_find_each_other_as_under_torchrun",
        "tests/train/test_processes.py::test_ranks_that_cannot_be_spread",
        "tests/train/test_collective.py::test_a_member_keeps_its_store",  # only one host uses a file
        "tests/train/test_torch.py::test_ranks_on_one_node_share_a_store",
        "tests/train/test_trial_files.py::test_each_trial_has_its_own_files[one host]",  # unsynced files stay there
    ),
    "a directory whose name is not UTF-8 cannot be shared": (
        "tests/cli/test_map.py::test_jobs_run_in_a_directory_whose_name_is_not_utf8",
    ),
    "replicas print to the program only on a private node": (
        "tests/serve/test_http.py::test_blocking_the_event_loop_warns",
    ),
    "workers write to a file that the program has mapped": (
        "tests/mesh/util/test_inheritance.py::test_writes_to_an_inherited_memmap",
    ),
    "they inspect the program's child processes": (
        "tests/data/test_processes.py::test_ten_times_the_store_is_mapped",
        "tests/mesh/tasks/test_tasks.py::test_a_node_exits_with_the_reason_if_its_forkserver_dies",
    ),
    "the hosts' nodes stop with the program that they kill, and lose the checkpoints that it has not yet written": (
        "tests/tune/test_processes.py::test_num_to_keep_is_enforced_after_the_driver_is_killed[True-600]",
        "tests/tune/test_processes.py::test_num_to_keep_is_enforced_after_the_driver_is_killed[False-600]",
        "tests/tune/test_processes.py::test_trials_pruned_while_paused",
        "tests/train/test_power_failure.py::test_a_run_resumes_from_its_last_intact_checkpoint[tune-",
    ),
    "they check the imports and workers of a run on one host": (
        "tests/cli/test_map.py::test_a_shell_job_imports_nothing_heavy",
        "tests/cli/test_map.py::test_a_worker_starts_before_the_first_job",
        "tests/cli/test_map.py::test_jobs_blocked_by_a_slow_reader",
        "tests/serve/test_memory.py::test_a_private_node_preloads",
    ),
    "they check what each host keeps for itself: its home, search path, shell level, CPU affinity and limits": (
        "tests/cli/test_map.py::test_commands_that_bypass_the_shell_give_the_same_results_as_in_bash[script]",
        "tests/cli/test_map.py::test_commands_that_bypass_the_shell_give_the_same_results_as_in_bash[printenv _",
        "tests/cli/test_like_parallel.py::test_output_and_exit_code_match_gnu_parallel[-k 'echo $HOME",
        "tests/cli/test_map.py::test_jobs_inherit_the_same_process_attributes_as_in_a_shell_loop[taskset",
        "tests/cli/test_map.py::test_jobs_inherit_the_same_process_attributes_as_in_a_shell_loop[ulimit -S -v",
    ),
    "their simulated GPUs exist only on the program's host": (
        "tests/rl/test_scaling.py::test_the_torch_networks_that_sac_uses_on_a_gpu",
        "tests/rl/test_scaling.py::test_learners_get_their_own_gpus",
        "tests/rl/test_scaling.py::test_a_trial_reserves_what_its_learners_need",
        "tests/rl/test_scaling.py::test_runners_have_indices_and_resources",
        "tests/rl/test_scaling.py::test_a_task_that_holds_the_gpus",
    ),
    "they fill a disk that only the program's host has": (
        "tests/cli/test_map.py::test_a_job_fails_if_its_output_fills_the_disk",
        "tests/cli/test_map.py::test_a_job_that_lost_output_fails",
    ),
    "torchrun looks up the host's name, and the hosts have no DNS": (
        "tests/train/test_torch.py::test_zero_workers_run_in_process_and_under_torchrun[launcher1]",
    ),
    "they rely on the direct connection to a local worker": (
        "tests/mesh/tasks/test_tasks.py::test_tasks_keep_running_on_assigned_workers",
        "tests/mesh/tasks/test_tasks.py::test_a_call_to_a_warm_worker_uses_two_messages_and_one_thread",
    ),
    "tasks use a Unix socket of the program": (
        "tests/mesh/util/test_executor_upstream.py::TestProcessPoolExecutorTest::test_ressources_gced_in_workers",
        "tests/mesh/util/test_executor.py::test_workers_can_use_the_queues_of_a_multiprocessing_manager",
    ),
    "they download a model, and the hosts have no internet": tuple(
        f"{EXAMPLE}[{name}]" for name in ("case_classifier", "data_llm", "serve_chat", "serve_words")
    ),
    "they start and stop the nodes of their own mesh": tuple(
        f"{EXAMPLE}[{name}]" for name in ("growing_mesh", "rl_sb3", "spot_sweep")
    ),
}
# {reason: the full IDs of the tests that must fail}
EXPECTED_FAILURES = {
    "tasks use a multiprocessing.Manager, whose Unix socket only the program's host has": (
        "tests/mesh/integrations/test_joblib_upstream.py::test_dispatch_multiprocessing[zmesh]",
        "tests/mesh/integrations/test_joblib_upstream.py::test_initializer_context[parallel_config-zmesh-2]",
        "tests/mesh/integrations/test_joblib_upstream.py::test_initializer_parallel[zmesh-2]",
        "tests/mesh/util/test_executor_upstream.py::TestFailingInitializerMixin::test_initializer",
        "tests/mesh/util/test_executor_upstream.py::TestProcessPoolExecutorTest::test_saturation",
    ),
    "a custom file system refers to a directory that only the program's host has": (
        "tests/data/test_failed_writes.py::test_overwrite_works_on_a_custom_filesystem",
    ),
}
# {warning: how the IDs of the tests begin that rightly get it, but only on separate hosts}
EXPECTED_WARNINGS = {
    "data.skipped_rows": (f"{EXAMPLE}[data_images]",),  # it shows a corrupt file
    "train.restart": (f"{EXAMPLE}[train_restart]",),  # it kills a rank
}
# The modules that start no mesh, so that the hosts make no difference to them.
WITHOUT_MESH = {
    "data": "arithmetic prefetch repr scheduler",
    "jobs": "detached_table job_table",
    "memo": "digests folder release_stability store_races",
    "rl": "config learners",
    "serve": "app_state autoscaling batching decorators forwarding hedging limits route_table schema",
    "train": "rendezvous worker_group",
    "tune": "slots spaces study",
}
# {reason: how the IDs of the tests begin that run only with `--separate-hosts=member`}
NOT_AS_CLIENT = {
    "they connect to Serve's port on the program's host": (
        "tests/serve/",
        "tests/separate/test_programs.py::test_guide[docs/libraries/serve.md]",
        f"{EXAMPLE}[serve_",
    )
}


def includes(path):
    """Return whether a test file runs with the option."""
    skipped = (f"tests/{area}/test_{name}.py" for area, names in WITHOUT_MESH.items() for name in names.split())
    return path.startswith(AREAS) and path not in skipped


def why_one_host(item):
    """Return the reason why a test needs one host, or None."""
    fixtures = [definitions[-1].func for definitions in item._fixtureinfo.name2fixturedefs.values()]
    source = "".join(_source(function) for function in (item.function, *fixtures))
    reasons = [reason for reason, pattern in ONE_HOST_BY_SOURCE.items() if re.search(pattern, source)]
    listed = ONE_HOST | (NOT_AS_CLIENT if item.config.option.separate_hosts == "client" else {})
    reasons += [reason for reason, prefixes in listed.items() if item.nodeid.startswith(prefixes)]
    return next(iter(reasons), None)


@functools.cache
def _source(function):
    return "" if function.__module__.startswith("tests.separate.") else inspect.getsource(function)
