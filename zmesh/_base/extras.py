"""The error for a missing optional dependency."""

import importlib.util

from zmesh.exceptions import ConfigError


def missing_package(
    feature: str, package: str, *, install: str = "", alternative: str = "", error: type[Exception] = ConfigError
) -> Exception:
    """Return the error for a feature whose package is not installed.

    Args:
        feature: What the user asked for, such as "plot()".
        package: The name of the missing package, as its documentation spells it.
        install: The arguments of `pip install`. Default: the name in lower case.
        alternative: What the user can do without the package.
        error: The class of the error.
    """
    message = f"{feature} needs {package}: pip install {install or package.lower()}"
    return error(f"{message}, or {alternative}" if alternative else message)


def require(feature: str, *modules: str, install: str = "", alternative: str = "") -> None:
    """Raise ConfigError unless all the modules are installed. Does not import them."""
    for module in modules:
        if importlib.util.find_spec(module) is None:
            raise missing_package(feature, module, install=install or " ".join(modules), alternative=alternative)
