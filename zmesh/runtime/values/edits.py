"""Notices that the variables of a function have changed since it was pickled, so that it is pickled again.

Each call compares the variables to which the function and its helpers refer by identity, and their contents with small
copies (contents.py). In a notebook, where modules are edited too, each function is pickled again at its first call in a
cell. If the bytes are the same, workers notice nothing.
"""

import contextlib
import copy
import functools
import importlib
import os
import sys
import types
from typing import Any

from zmesh.runtime.program import notebook
from zmesh.runtime.values.contents import Contents

_in_notebook = _noting = False
_path = list(sys.path)  # sys.path at the last check
_modules: dict[str, int] = {}  # {module of the user: modification time of its file when this program first saw it}
_stamps: dict[str, int] = {}  # {module: modification time} of modules that this worker has reloaded or not yet imported

_OURS = tuple(os.path.join(path, "") for path in {sys.prefix, sys.base_prefix, sys.exec_prefix})

_ALWAYS = notebook.Cell(None, over=True)


class Excerpt:
    """The parts of the script that are pickled with a function.

    Attributes:
        defined: {name: function or class} that workers define in `__main__`.
        used: {name: value} of the globals to which the function refers, directly or through other functions.
        classes: classes that are pickled by value with it.
        key: the key of the function in its session.
        since: if `since.over` is False, which takes 10 ns to read, `outdated` need not be called.
    """

    __slots__ = (
        "_cell", "_cells", "_contents", "_pairs", "_settings", "_space", "classes", "defined", "key", "since", "used",
    )  # fmt: skip

    def __init__(self) -> None:
        self.defined: dict[str, Any] = {}
        self.used: dict[str, Any] = {}
        self.classes: list[type[Any]] = []
        self.key: Any = None
        _look_for_notebook()
        self._cell = changes()
        self.since = _ALWAYS
        self._space = vars(sys.modules["__main__"])
        self._pairs: tuple[tuple[str, Any], ...] = ()  # `defined` and `used` together, once they are complete
        self._cells: list[tuple[types.CellType, Any]] = []  # (variable of an outer function, its value)
        self._contents: Contents | None = None  # contents of all these values, if any can be changed in place
        self._settings: list[tuple[dict[str, Any], str, Any]] = []  # (globals of another module, name, value)

    def refers(self, function: types.FunctionType, names: dict[str, Any]) -> None:
        """Note the globals and outer variables of a function that is pickled by value."""
        if function.__globals__ is self._space:
            self.used |= names
        else:  # of a console, of code that exec() runs, or of a module that workers cannot import
            self.relies(function.__globals__, names)
        for cell in function.__closure__ or ():
            with contextlib.suppress(ValueError):  # it is not set yet
                self._cells.append((cell, cell.cell_contents))

    def relies(self, space: dict[str, Any], settings: dict[str, Any]) -> None:
        """Note globals of another module that go with a function of it."""
        self._settings += [(space, name, value) for name, value in settings.items()]

    def complete(self) -> None:
        """Note the current contents of all variables: the function was pickled."""
        defined = {name: thing for name, thing in self.defined.items() if "." not in name}
        self._pairs = tuple((defined | self.used).items())
        others = [value for _, value in self._cells] + [value for _, _, value in self._settings]
        contents = Contents([*self.used.values(), *others], self.classes)
        self._contents = contents or None
        if not (self._pairs or self._cells or self._settings or contents):  # nothing can change before the next cell
            self.since = self._cell

    def without_variables(self) -> "Excerpt":
        """Return it without the variables of outer functions, so that the session does not keep them alive."""
        if not self._cells and self._contents is None:
            return self
        kept = copy.copy(self)
        kept._cells, kept._contents = [], None
        return kept

    def outdated(self) -> bool:
        """Return whether the function must be pickled again. Takes 40 ns, and 30 ns for each name."""
        if self._cell.over or sys.path != _path:
            return True
        space = self._space
        try:
            for name, value in self._pairs:
                if space[name] is not value:
                    return True
            if self._cells:
                for cell, value in self._cells:
                    if cell.cell_contents is not value:
                        return True
            if self._settings:
                for module, name, value in self._settings:
                    if module[name] is not value:
                        return True
        except (KeyError, ValueError):  # it was deleted
            return True
        return self._contents is not None and self._contents.changed()


def _look_for_notebook() -> None:
    global _in_notebook
    if not _in_notebook and notebook.watch():
        _in_notebook = True
        edited_modules()


def changes() -> notebook.Cell:
    """Return a Cell that is `over` after a change that concerns all functions. Any thread.

    Such changes are the next cell of a notebook, and after `note_changes`, of the directory, environment or import
    path.
    """
    global _path
    if sys.path != _path:
        _path = list(sys.path)
        notebook.go_on_elsewhere()
    return notebook.cell()


def note_changes() -> None:
    """Notice from now on when this process changes its directory or environment variables.

    This wraps functions of the module os; `os.environ` calls two of them. Asking for the directory in each call would
    make calls a third slower, and an audit hook would be called for many other events.
    """
    global _noting
    if not _noting:
        _noting = True
        for name in ("chdir", "fchdir", "putenv", "unsetenv"):
            _wrap(name)


def _wrap(name: str) -> None:
    call = getattr(os, name)

    @functools.wraps(call)
    def call_and_note(*args: Any, **kwargs: Any) -> None:
        call(*args, **kwargs)
        notebook.go_on_elsewhere()

    call_and_note.__module__ = "os"  # so that pickle finds it by name
    if call in os.supports_fd:
        os.supports_fd.add(call_and_note)
    setattr(os, name, call_and_note)


def edited_modules() -> dict[str, int]:
    """Return {module of the user: modification time} of those that were edited since the notebook started."""
    edited = {}
    if _in_notebook:
        for name, module in list(sys.modules.items()):
            path = getattr(module, "__file__", None)
            if path and path.endswith(".py") and not path.startswith(_OURS) and not name.startswith("zmesh"):
                try:
                    changed = os.stat(path).st_mtime_ns
                except OSError:
                    continue
                if _modules.setdefault(name, changed) != changed:
                    edited[name] = changed
    return edited


class Renewed:
    """Wraps a value so that its reader first reloads edited modules."""

    def __init__(self, modules: dict[str, int], value: Any) -> None:
        self._given = modules, value

    def __reduce__(self) -> Any:
        modules, value = self._given
        return _second, (_Reload(modules), value)


class _Reload:
    def __init__(self, modules: dict[str, int]) -> None:
        self._modules = modules

    def __reduce__(self) -> Any:
        return _reload, (self._modules,)


def _second(_: Any, value: Any) -> Any:
    return value


def _reload(modules: dict[str, int]) -> None:
    for name, changed in modules.items():
        if _stamps.get(name) != changed:
            _stamps[name] = changed
            if name in sys.modules:
                importlib.reload(sys.modules[name])
