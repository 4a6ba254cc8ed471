"""`pytest --separate-hosts=member|client`: runs the tests on hosts that share nothing.

The tests run on a host without CPUs, as a member of the mesh or as a remote client. Their tasks run on two other hosts,
each with its own network, name, home, cache, temporary directories and environment variables. Those hosts see the
checkout and its packages, as if these were installed on each, but not `tmp_path`. None reaches the internet.
startup/sitecustomize.py starts the nodes, and scope.py selects the tests.
"""

import contextlib
import importlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.separate import scope
from tests.separate.startup import sitecustomize
from tests.warning_recorder import recorder_variables

BUSY_LOOP = "import os, sys\nwhile os.getppid() == int(sys.argv[1]): sum(range(100_000))"


def pytest_addoption(parser):
    parser.addoption("--separate-hosts", choices=("member", "client"), help="run tasks on hosts that share nothing")
    parser.addoption("--cpu-load", type=int, default=0, metavar="N", help="run N busy processes beside the tests")


def pytest_configure(config):
    if config.option.separate_hosts:
        config.pluginmanager.register(SeparateHosts())
    if not hasattr(config, "workerinput"):
        for _ in range(config.option.cpu_load):
            process = subprocess.Popen([sys.executable, "-c", BUSY_LOOP, str(os.getpid())])
            config.add_cleanup(process.wait)
            config.add_cleanup(process.kill)  # cleanups run in reverse order


def pytest_ignore_collect(collection_path, config):
    if not collection_path.match("test_*.py"):
        return None
    path = os.path.relpath(collection_path, config.rootpath)
    is_wanted = scope.includes(path) if config.option.separate_hosts else not path.startswith(scope.OWN_TESTS)
    return None if is_wanted else True


def python_on(hosts, host, python_path):
    """Return the command that runs Python on a host, with the variables of a fresh login."""
    variables = {
        "PATH": f"{Path(sys.executable).parent}:/usr/local/bin:/usr/bin:/bin",
        "LANG": "C.UTF-8",
        "HOME": hosts.home(host),
        "XDG_RUNTIME_DIR": hosts.runtime(host),
        "XDG_CONFIG_HOME": hosts.config_home,
        "PYTHONPATH": os.pathsep.join(python_path),
        **recorder_variables(),
    }
    assignments = [f"{name}={value}" for name, value in variables.items() if value]
    return [*hosts.entry(host), "env", "-i", "-C", hosts.home(host), *assignments, sys.executable]


class SeparateHosts:
    """The hooks and fixtures that apply only with the option."""

    def pytest_collection_modifyitems(self, config, items):
        excluded = {item for item in items if scope.why_one_host(item)}
        config.hook.pytest_deselected(items=list(excluded))
        items[:] = [item for item in items if item not in excluded]
        for item in items:
            for reason, names in scope.EXPECTED_FAILURES.items():
                if item.nodeid in names:
                    item.add_marker(pytest.mark.xfail(reason=reason, strict=True))
            for warning, prefixes in scope.EXPECTED_WARNINGS.items():
                if item.nodeid.startswith(prefixes):
                    item.add_marker(pytest.mark.expects_warnings(warning))

    @pytest.fixture(scope="session", autouse=True)
    @classmethod
    def separate_hosts(cls, request):
        """Move this process to the first of three hosts."""
        from tests.hosts.cluster import ZMESH
        from tests.hosts.namespaces import Hosts

        python_path = [os.path.abspath(path) for path in os.environ.get("PYTHONPATH", "").split(os.pathsep) if path]
        with Hosts(3, installed=python_path) as hosts, hosts.inside(0), pytest.MonkeyPatch.context() as patch:
            hosts.run(0, [ZMESH, "key", "create"]).check_returncode()
            layout = {
                "role": request.config.option.separate_hosts,
                "address": hosts.address(0),
                "config_home": hosts.config_home,
                "workers": [{"address": hosts.address(i), "python": python_on(hosts, i, python_path)} for i in (1, 2)],
            }
            patch.setenv(sitecustomize.LAYOUT, json.dumps(layout))
            patch.setenv("PYTHONPATH", os.path.dirname(sitecustomize.__file__), prepend=os.pathsep)
            for name in sitecustomize.REPLACEMENTS:
                sitecustomize.patch(importlib.import_module(name))
            yield hosts

    @pytest.fixture
    def tmp_path(self, tmp_path, request, separate_hosts):
        """A directory that only this host has, unless the test uses it to communicate with its tasks."""
        with contextlib.ExitStack() as stack:
            if request.node.nodeid.startswith(scope.SIDE_CHANNELS):
                tmp_path = Path(tempfile.mkdtemp(dir=separate_hosts.config_home))  # all hosts see that directory
                stack.callback(shutil.rmtree, tmp_path, ignore_errors=True)
            yield tmp_path
