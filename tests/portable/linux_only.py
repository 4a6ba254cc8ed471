"""The tests that are skipped on other systems and in the emulation: {reason: prefixes of their IDs}."""

LINUX_ONLY = {
    "they test the Linux side, or start the emulation themselves": (
        "tests/test_linux.py",
        "tests/portable/test_mixed.py",
        "tests/portable/test_seam.py",
        "tests/cli/test_doctor.py::test_doctor_reports_outdated_versions",
        "tests/cli/test_doctor.py::test_doctor_finds_a_node_with_a_custom_name_and_checks_its_open_file_limit",
    ),
    "they need the listener to hold a duplicate of each connection; see docs/start/install.md": (
        "tests/serve/test_http.py::test_connections_outlive_their_replica",
        "tests/serve/test_http.py::test_a_request_that_may_have_run_is_not_repeated",
        "tests/serve/test_http.py::test_connections_wait_while_the_only_replica_makes_room_for_the_next",
    ),
    "they expect modules to be imported before the fork": ("tests/runtime/worker/test_templates.py",),
    "it checks seals, reused mappings and other Linux details; test_laptop.py checks the results": (
        "tests/runtime/store/test_client.py",
    ),
}
