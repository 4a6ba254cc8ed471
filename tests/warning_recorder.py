"""Appends each warning of zmesh to a file, for warning_check.py. Every Python that a test starts runs this first.

It imports nothing that Python has not loaded already, so tests of imports and start-up see no difference.
"""

import os
import sys

DIRECTORY = "TEST_WARNINGS_DIR"  # has a copy of this file, and the records


def recorder_variables():
    """Return what a process that does not inherit the environment needs to have its warnings checked."""
    return {DIRECTORY: os.environ[DIRECTORY]} if DIRECTORY in os.environ else {}


def record_warnings(log, directory):
    """Record what `warn` of the module `log` gives to a logger, whatever the program's logging configuration is."""

    def warning(self, text, *arguments, **options):
        if sys._getframe(1).f_globals is vars(log):
            record = (self._name.removeprefix("zmesh."), text % arguments if arguments else text)
            try:
                fd = os.open(f"{directory}/records", os.O_WRONLY | os.O_APPEND)
                os.write(fd, f"{record!a}\n".encode())
                os.close(fd)
            except OSError:
                pass  # the test has used up the file descriptors, or pytest has exited
        self.__getattr__("warning")(text, *arguments, **options)

    if hasattr(log, "warn"):  # the first releases, which write stored data in tests, lack it
        log.Log.warning = warning


class RecordOnImport:
    def __init__(self, directory):
        self.directory = directory

    def find_spec(self, name, path, target=None):
        if name != "zmesh._base.log":
            return None
        sys.meta_path = [finder for finder in sys.meta_path if finder is not self]
        spec = next(filter(None, (finder.find_spec(name, path) for finder in sys.meta_path)), None)

        def exec_module(module):
            del spec.loader.exec_module
            spec.loader.exec_module(module)
            record_warnings(module, self.directory)

        if spec:
            spec.loader.exec_module = exec_module
        return spec


# In a virtual environment, Python may run a .pth file twice.
if __name__ == "at_startup" and not any(type(finder).__name__ == "RecordOnImport" for finder in sys.meta_path):
    sys.meta_path.insert(0, RecordOnImport(os.environ[DIRECTORY]))
