"""The settings of Python and of common libraries that change results, and that a forked worker would inherit.

Only those that differ from their defaults are recorded, because a worker must import a library to apply them.
"""

import contextlib
import importlib.util
import os
import pickle
import sys
from collections.abc import Callable
from typing import Any, NamedTuple

_NUMPY_ERRORS = {"divide": "warn", "over": "warn", "under": "ignore", "invalid": "warn"}
_NUMPY_PRINTING = {"precision": 8, "threshold": 1000, "edgeitems": 3, "linewidth": 75, "suppress": False}
_PANDAS_PRINTING = {"display.precision": 6, "display.max_rows": 60, "display.max_colwidth": 50, "display.width": 80}
_SKLEARN = {"transform_output": "default", "enable_metadata_routing": False, "assume_finite": False}
_LOCALE_CATEGORIES = ("LC_COLLATE", "LC_MONETARY", "LC_NUMERIC", "LC_TIME")


class _Setting(NamedTuple):
    """Both functions take the module. `read` returns None or nothing for the default."""

    module: str
    read: Callable[[Any], Any]
    write: Callable[[Any, Any], object]


def _unless(default: Any, value: Any) -> Any:
    return None if value == default else value


def _changed(defaults: dict[str, Any], values: dict[str, Any]) -> dict[str, Any]:
    return {name: values[name] for name, default in defaults.items() if values[name] != default}


def _plot_style(matplotlib: Any) -> dict[str, Any]:
    """Reading "backend" would choose one, and a worker has no display."""
    originals = {name: value for name, value in dict.items(matplotlib.rcParamsOrig) if name != "backend"}
    return _changed(originals, matplotlib.rcParams)


def _locales(locale: Any) -> dict[str, Any]:
    current = {name: locale.setlocale(getattr(locale, name)) for name in _LOCALE_CATEGORIES}
    return _changed(dict.fromkeys(_LOCALE_CATEGORIES, "C"), current)


def _chosen_directory(tempfile: Any) -> Any:
    """`tempfile` also sets `tempdir` itself, to the default of this host."""
    defaults = map(os.path.abspath, tempfile._candidate_tempdir_list())
    return None if tempfile.tempdir is None or tempfile.tempdir in defaults else tempfile.tempdir


def _set_locales(locale: Any, values: dict[str, str]) -> None:
    for name, value in values.items():
        with contextlib.suppress(locale.Error):  # most programs that adopt the user's locale do not depend on it
            locale.setlocale(getattr(locale, name), value)


_SETTINGS = (
    _Setting("sys", lambda sys: sys.getrecursionlimit(), lambda sys, limit: sys.setrecursionlimit(limit)),
    _Setting("decimal", lambda decimal: decimal.getcontext(), lambda decimal, context: decimal.setcontext(context)),
    _Setting("csv", lambda csv: csv.field_size_limit(), lambda csv, limit: csv.field_size_limit(limit)),
    _Setting(
        "warnings",
        lambda warnings: getattr(warnings.showwarning, "__module__", "") == "logging",
        lambda _, is_on: importlib.import_module("logging").captureWarnings(is_on),
    ),
    _Setting("tempfile", _chosen_directory, lambda tempfile, path: setattr(tempfile, "tempdir", path)),
    _Setting("locale", _locales, _set_locales),
    _Setting("numpy", lambda np: _changed(_NUMPY_ERRORS, np.geterr()), lambda np, errors: np.seterr(**errors)),
    _Setting(
        "numpy",
        lambda np: _changed(_NUMPY_PRINTING, np.get_printoptions()),
        lambda np, options: np.set_printoptions(**options),
    ),
    _Setting(
        "mpmath", lambda mpmath: _unless(53, mpmath.mp.prec), lambda mpmath, bits: setattr(mpmath.mp, "prec", bits)
    ),
    _Setting(
        "torch",
        lambda torch: _unless("torch.float32", str(torch.get_default_dtype())),
        lambda torch, name: torch.set_default_dtype(getattr(torch, name.removeprefix("torch."))),
    ),
    _Setting("torch", lambda torch: not torch.is_grad_enabled(), lambda torch, _: torch.set_grad_enabled(False)),
    _Setting(
        "sklearn",
        lambda sklearn: _changed(_SKLEARN, sklearn.get_config()),
        lambda sklearn, options: sklearn.set_config(**options),
    ),
    _Setting(
        "pandas",
        lambda pandas: _changed(_PANDAS_PRINTING, {name: pandas.get_option(name) for name in _PANDAS_PRINTING}),
        lambda pandas, options: [pandas.set_option(*option) for option in options.items()],
    ),
    _Setting("matplotlib", _plot_style, lambda matplotlib, style: matplotlib.rcParams.update(style)),
    _Setting(
        "socket", lambda socket: socket.getdefaulttimeout(), lambda socket, seconds: socket.setdefaulttimeout(seconds)
    ),
    _Setting("sys", lambda sys: [sys.get_int_max_str_digits()], lambda sys, limit: sys.set_int_max_str_digits(*limit)),
)


def current() -> dict[int, bytes]:
    """Return the settings of this process and thread. Each has its own pickle, which may need its library."""
    values = {}
    for index, setting in enumerate(_SETTINGS):
        module = sys.modules.get(setting.module)
        is_imported = module is not None and not getattr(module.__spec__, "_initializing", False)
        if is_imported and (value := setting.read(module)):
            values[index] = pickle.dumps(value)
    return values


def install(values: dict[int, bytes]) -> None:
    """Apply what `current` has returned. A library that this host lacks needs no settings."""
    for index, value in values.items():
        setting = _SETTINGS[index]
        if importlib.util.find_spec(setting.module) is not None:
            setting.write(importlib.import_module(setting.module), pickle.loads(value))
