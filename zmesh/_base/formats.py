"""The version check shared by all stored formats."""

from zmesh._version import __version__
from zmesh.exceptions import ConfigError


def check_format(found: int, supported: int, what: str) -> None:
    """Reject data written by a newer release.

    Raises:
        ConfigError: `found` is greater than `supported`.
    """
    if found > supported:
        raise ConfigError(
            f"{what} was written by a newer release of zmesh: it has format {found}, and zmesh {__version__} reads "
            f"formats up to {supported}. Upgrade zmesh to use it; it has not been changed"
        )
