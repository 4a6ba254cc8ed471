"""Package metadata for the version of Ray that ZMESH_RAY_VERSION names, for pip and `importlib.metadata`."""

import re
from pathlib import Path

from zmesh._options.archives import digest_of
from zmesh._runtime.files.cache import Cache, cache_root
from zmesh._runtime.program import ray_mode
from zmesh.exceptions import ConfigError


def directory_for(version: str) -> str:
    """Return a directory for the import path that has the stand-in's metadata with another version."""
    if not re.fullmatch(r"\d+(\.\d+)*((a|b|rc)\d+)?(\.post\d+)?(\.dev\d+)?(\+[a-z0-9.]+)?", version):
        raise ConfigError(f"ZMESH_RAY_VERSION must be a version such as 2.57.0; got {version!r}")
    original = next(Path(ray_mode.STAND_IN).glob("*.dist-info/METADATA")).read_text()
    text = re.sub(r"(?m)^Version: .*", f"Version: {version}", original)

    def write(directory: str) -> None:
        info = Path(directory, f"ray-{version}.dist-info")
        info.mkdir(parents=True)
        (info / "METADATA").write_text(text)

    return Cache(cache_root()).get(ray_mode.METADATA_PREFIX + digest_of(text.encode()), write)
