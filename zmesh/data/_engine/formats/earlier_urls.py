"""Finds what release 0.2.0 wrote to another URL than it was given."""

import contextlib
import re
from typing import Any

from zmesh._base.files.locations import resolve_arrow
from zmesh._base.urls import redact, split_url
from zmesh.data._engine.lazy_modules import fs


def former_location(location_fs: Any, location: str, filesystem: Any) -> str | None:
    """Return the URL up to a `#` or `?` in its path, where release 0.2.0 cut it, if something is stored there."""
    url = split_url(location)
    path = re.split("[#?]", url.path)[0]
    if not url.scheme or path == url.path or path.endswith("/") or filesystem is not None:
        return None
    former = str(url._replace(path=path))
    with contextlib.suppress(OSError, ValueError):  # the credentials may be limited to a prefix
        if location_fs.get_file_info(resolve_arrow(former, for_reading=True)[1]).type != fs.FileType.NotFound:
            return redact(former)
    return None
