"""Turns a failed use of another package's private name into an error that names the package and its version."""

import contextlib
from collections.abc import Iterator


@contextlib.contextmanager
def private_api(package: str, tested: str) -> Iterator[None]:
    """Guard a few lines that use a package's private names, which any of its releases may change.

    Args:
        package: The package's name for pip.
        tested: A version that is known to work.

    Raises:
        ImportError: The installed version lacks a name, or a signature has changed.
    """
    try:
        yield
    except (ImportError, AttributeError, TypeError) as error:
        import importlib.metadata

        try:
            installed = importlib.metadata.version(package)
        except importlib.metadata.PackageNotFoundError:
            raise error from None
        raise ImportError(
            f"zmesh does not support {package} {installed} ({error}). Upgrade zmesh, or install a version that is "
            f"known to work: pip install '{package}=={tested}.*'"
        ) from error
