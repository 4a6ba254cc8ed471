"""Fails a test if zmesh gives a warning that the test does not permit with `@pytest.mark.expects_warnings(*names)`.

This covers the programs and commands that the test starts. They load warning_recorder.py through a .pth file, which
stays in site-packages and does nothing outside pytest. PYTHONPATH would not do: tests replace it, and zmesh acts on it.
"""

import ast
import os
import shutil
import sysconfig
import tempfile
from pathlib import Path

import pytest

from tests import warning_recorder
from tests.warning_recorder import DIRECTORY
from zmesh._base import log

PTH_LINE = (
    f"import os; path = os.environ.get({DIRECTORY!r}, os.devnull) + '/recorder.py'; os.path.exists(path) "
    "and (file := open(path, 'rb'), exec(file.read(), {'__name__': 'at_startup'}), file.close())\n"
)


def install_recorder(site_packages):
    """Make the Python of this directory record its warnings while tests run."""
    path = Path(site_packages, "zmesh_test_warnings.pth")
    if not path.exists() or path.read_text() != PTH_LINE:
        path.write_text(PTH_LINE)


def pytest_configure(config):
    config.addinivalue_line("markers", "expects_warnings(*names): zmesh may give these warnings during the test")
    directory = Path(tempfile.mkdtemp(prefix="zt-"))
    config.add_cleanup(lambda: shutil.rmtree(directory, ignore_errors=True))
    shutil.copy(warning_recorder.__file__, directory / "recorder.py")
    records = (directory / "records").open("a+b", buffering=0)
    config.add_cleanup(records.close)
    os.environ[DIRECTORY] = str(directory)
    install_recorder(sysconfig.get_path("purelib"))
    warning_recorder.record_warnings(log, directory)
    config.pluginmanager.register(WarningCheck(records))


class WarningCheck:
    def __init__(self, records):
        self._records = records

    @pytest.hookimpl(wrapper=True, tryfirst=True)  # outermost, so that an xfail does not excuse a warning
    def pytest_runtest_makereport(self, item):
        report = yield
        if report.when == "setup":  # its warnings count with the next phase
            return report
        permitted = {name for mark in item.iter_markers("expects_warnings") for name in mark.args}
        given = dict.fromkeys(ast.literal_eval(line.decode()) for line in self._records.read().splitlines())
        lines = [f"Unexpected warning {name} in {item.nodeid}: {text}" for name, text in given if name not in permitted]
        if lines and report.failed:
            report.sections.append(("Warnings of zmesh", "\n".join(lines)))
        elif lines:
            report.outcome, report.longrepr = "failed", "\n".join(lines)
            vars(report).pop("wasxfail", None)
        return report
