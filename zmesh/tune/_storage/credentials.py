"""Keeps the credentials of a run's storage out of `study.db`, which is uploaded and which other users may read."""

import os
from copy import copy
from dataclasses import replace
from typing import Any

from zmesh import stored
from zmesh._base.files.locations import is_url
from zmesh._base.log import warn
from zmesh._base.urls import without_credentials
from zmesh._runs.settings import RunConfig

FILESYSTEM_FILE = ".filesystem"
FILESYSTEM_PLACEHOLDER: Any = "set aside"  # the stored placeholder for a filesystem


def storable_config(config: RunConfig, folder: str) -> RunConfig:
    """Return the config to store in the database.

    A pickled filesystem contains its access keys, and there is no general way to remove them. A filesystem, or a URL
    with credentials, is therefore written to a local file that only this user can read. That file lets the experiment
    still be restored by its name.
    """
    config = copy(config)
    if config.storage_filesystem is not None:
        _write_private_file(config, folder)
        config.storage_path, config.storage_filesystem = None, FILESYSTEM_PLACEHOLDER
    elif (
        isinstance(config.storage_path, str)
        and (url := without_credentials(config.storage_path)) != config.storage_path
    ):
        _write_private_file(config, folder)
        config.storage_path = url
    return config


def _write_private_file(config: RunConfig, folder: str) -> None:
    content = stored.cloud_dumps((config.storage_path, config.storage_filesystem))
    path = os.path.join(folder, FILESYSTEM_FILE)
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
        file.write(content)


def with_filesystem(config: RunConfig, folder: str) -> RunConfig:
    """Undo `storable_config`: restore the filesystem or full URL, if this user can read the file that holds it."""
    needs_filesystem = isinstance(config.storage_filesystem, str)
    if not (needs_filesystem or is_url(config.storage_path or "")):
        return config
    try:
        with open(os.path.join(folder, FILESYSTEM_FILE), "rb") as file:
            path, filesystem = stored.loads(file.read())
    except FileNotFoundError, PermissionError:
        if needs_filesystem:
            warn(
                "tune.not_uploaded",
                f"{folder} will not be uploaded; to upload it, restore it by its remote path and storage_filesystem",
            )
        return config
    return replace(config, storage_path=path, storage_filesystem=filesystem)
